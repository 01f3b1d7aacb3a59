// Submits the forms that change something. The page stays until the outcome is known, so a failure loses no input.

import { refreshDerived } from './derived.js';
import { RETRY_DELAYS, all, currentUrl, parse, root, sleep } from './dom.js';
import { notify, notifyOnNextPage } from './notices.js';
import { show } from './page.js';
import { fillTimeOffsets } from './times.js';

/** Time in milliseconds for which a request that takes effect only once is retried. */
const RETRY_TIME = 10_000;

/**
 * @typedef {object} Request
 * @property {string} url
 * @property {URLSearchParams | FormData} body
 * @property {string} result The message that confirms its success.
 */

/** The request whose response is outstanding. @type {Request | null} */
export let pendingRequest = null;

let connection = new AbortController();

/** Stops waiting for a node that does not respond. */
export function abandonRequests() {
  connection.abort();
  connection = new AbortController();
}

/** Returns the response, or null if there is none. @param {Request} request */
async function post({ url, body }) {
  const end = Date.now() + (body.has('once') ? RETRY_TIME : 0);
  for (;;) {
    const response = await fetch(url, { method: 'POST', body, signal: connection.signal }).catch(() => null);
    const isGatewayError = [502, 504].includes(response?.status ?? 0);
    const isFinal = response && !isGatewayError && response.status !== 503;
    if (isFinal || Date.now() >= end) return isGatewayError ? null : response;
    body.set('again', 'true');
    await sleep(RETRY_DELAYS[0]);
  }
}

/** @param {HTMLFormElement} form @param {Request} request @param {Response} response */
async function showResponse(form, request, response) {
  const { pathname, search } = new URL(response.url);
  const isSameUrl = pathname + search === currentUrl();
  const result = response.redirected && !pathname.endsWith('/console/login') ? request.result : '';
  if (response.redirected && !isSameUrl) {
    notifyOnNextPage(result);
    return location.assign(response.url);
  }
  const page = parse(await response.text());
  if (!page.body.dataset.shown) return notify(page.body.textContent || `The request failed with status ${response.status}.`);
  if (!isSameUrl) history.pushState(null, '', pathname + search);
  document.title = page.title;
  // Removing the element restarts the 30-second timer for the next revealed secret.
  document.querySelector('.revealed')?.remove();
  show(page.body, { form, isAccepted: response.ok });
  dispatchEvent(new Event('pagereplaced'));
  notify(result);
  if (form.isConnected && form.dataset.derives === 'derive' && response.ok) refreshDerived(form);
  (document.querySelector('[aria-invalid=true]') ?? document.querySelector('.alert:not(:empty), .told'))?.scrollIntoView({ block: 'center' });
}

/** @param {HTMLFormElement} form @param {Request} request */
export async function send(form, request) {
  root.removeAttribute('data-unsure');
  form.setAttribute('aria-busy', 'true');
  pendingRequest = request;
  try {
    const response = await post(request);
    if (!response) throw new Error('no response');
    await showResponse(form, request, response);
  } catch {
    root.setAttribute('data-unsure', '');
  } finally {
    pendingRequest = null;
    if (form.matches(':popover-open')) form.hidePopover();
    form.removeAttribute('aria-busy');
  }
}

/** Browsers refuse to read a file that has changed since it was selected. It must be selected again. @param {HTMLFormElement} form */
async function hasUnreadableFile(form) {
  for (const field of all('[type=file][name]', form)) {
    const reads = await Promise.allSettled([...field.files ?? []].map((file) => file.slice(0, 1).arrayBuffer()));
    if (reads.every(({ status }) => status === 'fulfilled')) continue;
    field.value = '';
    return true;
  }
  return false;
}

/** @param {HTMLFormElement} form @param {FormData} fields @param {string} result */
async function submit(form, fields, result) {
  if (form.hasAttribute('aria-busy')) return;
  form.setAttribute('aria-busy', 'true');
  if (root.toggleAttribute('data-unreadable', await hasUnreadableFile(form))) return form.removeAttribute('aria-busy');
  if (form.hasAttribute('data-once')) fields.set('once', crypto.randomUUID());
  // A button named "action" shadows `form.action`.
  const { pathname, search } = new URL(form.getAttribute('action') ?? '', location.href);
  const body = form.enctype === 'multipart/form-data' ? fields : new URLSearchParams(/** @type {any} */ (fields));
  await send(form, { url: pathname + search, body, result });
}

document.addEventListener('submit', (event) => {
  const form = /** @type {HTMLFormElement} */ (event.target);
  fillTimeOffsets();
  if (form.method !== 'post' || form.closest('.alone')) return;
  event.preventDefault();
  submit(form, new FormData(form, event.submitter), event.submitter?.dataset.result ?? '');
});

// Such a link shows its form in another way. Without the script, it opens an empty one.
document.addEventListener('click', (event) => {
  const link = /** @type {HTMLElement | null} */ (/** @type {Element} */ (event.target).closest('a[data-then]'));
  const form = link?.closest('form');
  if (!link || !form) return;
  event.preventDefault();
  const fields = new FormData(form);
  fields.set('then', link.dataset.then ?? '');
  submit(form, fields, '');
});
