// The console's only script: live updates, failover to other nodes and keyboard shortcuts. Links and forms work without it.
'use strict';

const root = document.documentElement;
/** Heartbeat timeout in milliseconds, after which a node is considered down. Nodes send a heartbeat every 500 ms. */
const HEARTBEAT_TIMEOUT = 1500;
/** Initial and maximum retry delay in milliseconds. The delay doubles after each failure. */
const RETRY_DELAYS = [200, 5000];
/** Time in milliseconds for which an idempotent form submission is retried. */
const SUBMIT_TIMEOUT = 10_000;

/** @type {Record<string, string>} Maps a heartbeat character to the failover step that it reports. */
const STEPS = { '\t': '1', ' ': '2' };
/** Three consecutive "no quorum" heartbeats mean that the node is partitioned, not just waiting for an election. */
const NO_QUORUM = '\r\r\r';
/** @type {Record<string, string>} The page that `g` followed by each letter opens. */
const SHORTCUT_PAGES = { b: 'blueprints', c: 'cluster', d: 'deployments', e: 'executions' };

/** @type {{createHTML: (text: string) => any}} */
const policy = /** @type {any} */ (window).trustedTypes?.createPolicy('conclave', { createHTML: (/** @type {string} */ text) => text })
  ?? { createHTML: (text) => text };

/** Sleeps, and wakes early when the browser comes back online. @param {number} time */
const sleep = (time) => new Promise((resolve) => {
  setTimeout(resolve, time);
  window.ononline = resolve;
});

/** The attributes that say which field or resource an element belongs to. */
const IDENTITY = ['name', 'id', 'action', 'href', 'popovertarget'];

/**
 * Returns whether `old` can be patched in place. Focus, typed input and open dialogs must not move to a different field
 * or resource, so an element whose target has changed is replaced.
 * @param {Element} old
 * @param {Element} next
 */
function isSame(old, next) {
  const subject = (/** @type {Element} */ element) => (element.tagName === 'FORM'
    ? element.querySelector('[name=of]')?.getAttribute('value')
    : element.matches('button[name]') && element.getAttribute('value'));
  const hasSameIdentity = IDENTITY.every((key) => old.getAttribute(key) === next.getAttribute(key));
  return old.tagName === next.tagName && hasSameIdentity && subject(old) === subject(next);
}

/**
 * Patches `old` to match `next`, preserving open sections, selections and typed input.
 * @param {Element} old
 * @param {Element} next
 */
function patch(old, next) {
  if (old.hasAttribute('data-own')) return;
  const kept = old.matches('details, dialog') ? ['open'] : old.matches('input:not([type=hidden])') ? ['value', 'checked'] : ['aria-busy'];
  for (const { name } of [...old.attributes]) {
    if (!next.hasAttribute(name) && !kept.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value && !kept.includes(name)) old.setAttribute(name, value);
  }
  const [oldChildren, newChildren] = [[...old.childNodes], [...next.childNodes]];
  newChildren.forEach((wanted, at) => {
    const present = oldChildren[at];
    if (present instanceof Element && wanted instanceof Element && isSame(present, wanted)) {
      patch(present, wanted);
    } else if (present instanceof Text && wanted instanceof Text) {
      if (present.data !== wanted.data) present.data = wanted.data;
    } else if (present) {
      present.replaceWith(wanted);
    } else {
      old.append(wanted);
    }
  });
  oldChildren.slice(newChildren.length).forEach((rest) => rest.remove());
}

/** Formats a time with its date. The current year is omitted. @param {Date} at */
const formatTime = (at) => at.toLocaleString('en-GB', {
  day: 'numeric', month: 'short', year: at.getFullYear() === new Date().getFullYear() ? undefined : 'numeric', hour: '2-digit', minute: '2-digit', second: '2-digit',
});

/** @param {string} selector */
const all = (selector) => /** @type {HTMLInputElement[]} */ ([...document.querySelectorAll(selector)]);

/** Converts times from UTC to the user's time zone. The tooltip keeps the UTC value. @param {ParentNode} within */
function localise(within) {
  for (const time of within.querySelectorAll('time[datetime]')) {
    const at = new Date(time.getAttribute('datetime') ?? '');
    time.textContent = formatTime(at);
  }
}

/** The node that the page was opened on. */
const HOME = location.origin;
/** The current node, all known nodes, and the failover token that authenticates requests to other nodes. */
const connection = { node: HOME, nodes: [HOME], pass: '' };
/** Aborts the current long poll. */
let longPoll = new AbortController();
/** Aborts pending form submissions to a node when the page fails over from it. */
let submissions = new AbortController();
/** Number of client-side navigations. It is used to discard responses that belong to a previous page. */
let navigations = 0;

/**
 * Sends a request to the current node.
 * @param {string} address
 * @param {RequestInit & {headers?: Record<string, string>}} options
 */
async function request(address, options) {
  const isFailedOver = connection.node !== HOME;
  const headers = isFailedOver ? { ...options.headers, 'Conclave-Pass': connection.pass } : options.headers;
  const response = await fetch(connection.node + address, { ...options, headers, credentials: isFailedOver ? 'omit' : 'same-origin', cache: 'no-store' });
  connection.pass = response.headers.get('Conclave-Pass') || connection.pass;
  const nodes = response.headers.get('Conclave-Nodes')?.split(' ') ?? [];
  // The cluster may list the original node under a different address.
  const isFirst = connection.nodes.length < nodes.length;
  if (nodes.length) connection.nodes = [HOME, ...nodes.filter((node) => node !== HOME)];
  if (isFirst) probeNodes();
  return response;
}

/** The footer's elements: the age of stale data, screen reader announcements, and the list of unreachable nodes. */
const [age, announced, unreachableNodes] = document.getElementById('ways')?.children ?? [];

/** Warns about nodes that the page cannot fail over to. Browsers block requests to a node with an untrusted certificate. */
async function probeNodes() {
  const lines = await Promise.all(connection.nodes.filter((node) => node !== connection.node).map((node) => fetch(`${node}/console/ready`, {
    mode: 'no-cors', credentials: 'omit', cache: 'no-store', signal: AbortSignal.timeout(RETRY_DELAYS[1]),
  }).then(() => [], () => {
    const line = document.createElement('p');
    const link = Object.assign(document.createElement('a'), { href: node + location.pathname + location.search, target: '_blank', text: 'Open the node' });
    const problem = `Your browser cannot reach ${new URL(node).host} or does not trust its certificate`;
    line.append(`${problem}, so this page cannot switch to that node. `, link, ' to check.');
    return [line];
  })));
  unreachableNodes.replaceChildren(...lines.flat());
}
addEventListener('focus', () => unreachableNodes?.hasChildNodes() && probeNodes());

/** The last time that a node confirmed that the page is up to date. */
let lastConfirmed = new Date();

/** The last three heartbeats of the current node. They can belong to several polls. */
let heartbeats = '';

/** @param {boolean} isStale */
function markStale(isStale, reason = 'Offline') {
  if (!isStale) lastConfirmed = new Date();
  const text = isStale ? `${reason}. Last updated at ${formatTime(lastConfirmed)}.` : '';
  if (text === age.textContent) return;
  root.toggleAttribute('data-stale', isStale);
  age.textContent = text;
  probeNodes();
}

/** @param {string} text */
const parse = (text) => new DOMParser().parseFromString(/** @type {any} */ (policy.createHTML(text)), 'text/html');

const ROW_CHECKBOXES = 'td.tickcol input';

/** @param {HTMLElement} body */
function show(body) {
  localise(body);
  // A selection follows its rows when they move.
  const selected = all(`${ROW_CHECKBOXES}:checked`).map(({ name }) => name);
  patch(document.body, body);
  for (const box of all(ROW_CHECKBOXES)) box.checked = selected.includes(box.name);
  countSelection();
  root.toggleAttribute('data-outdated', body.dataset.script !== document.scripts[0].getAttribute('src'));
}

function countSelection() {
  for (const title of all('#selected')) title.textContent = `${all(`${ROW_CHECKBOXES}:checked`).length} selected`;
}

/** Long-polls the current node and returns the page's new body, or an empty string if it has not changed. */
async function pollForChange() {
  longPoll = new AbortController();
  const { signal } = longPoll;
  const abort = () => longPoll.abort();
  let watchdog = setTimeout(abort, HEARTBEAT_TIMEOUT);
  const headers = { 'Conclave-Shown': document.body.dataset.shown ?? '' };
  try {
    const response = await request(location.pathname + location.search, { headers, signal });
    if (!response.ok) throw new Error(`${response.status}`);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ''; ;) {
      clearTimeout(watchdog);
      watchdog = setTimeout(abort, HEARTBEAT_TIMEOUT);
      const part = await reader?.read();
      if (!part || part.done) return text.trim();
      text += part.value;
      if (!text.trim()) heartbeats = (heartbeats + part.value).slice(-NO_QUORUM.length);
      if (heartbeats === NO_QUORUM) throw new Error('node has no quorum');
      root.dataset.step = text.trim() ? '' : STEPS[text.slice(-1)] ?? '';
      if (text.endsWith('\n')) markStale(false);
    }
  } finally {
    clearTimeout(watchdog);
    abort();
  }
}

async function pollForever() {
  let [wait, failures] = [RETRY_DELAYS[0], 0];
  let nodeWithoutQuorum = '';
  for (;;) {
    // A hidden tab sends no requests.
    while (document.hidden) await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    const startedAt = navigations;
    try {
      const text = await pollForChange();
      if (text && startedAt === navigations) {
        const { body } = parse(text);
        if (body.hasAttribute('data-reload')) return location.reload();
        // A live update does not know what the user has typed, so the parts that are derived from it stay.
        for (const part of all('[data-derived]')) body.querySelector(`#${part.id}`)?.replaceWith(part.cloneNode(true));
        show(body);
      }
      [wait, failures] = [RETRY_DELAYS[0], 0];
      markStale(false);
    } catch {
      if (startedAt !== navigations) continue;
      if (heartbeats === NO_QUORUM) nodeWithoutQuorum = connection.node;
      heartbeats = '';
      // The page tries the next node immediately, and backs off after all nodes have failed.
      connection.node = connection.nodes[(connection.nodes.indexOf(connection.node) + 1) % connection.nodes.length];
      submissions.abort();
      submissions = new AbortController();
      failures += 1;
      if (failures % connection.nodes.length) continue;
      // A node without a quorum still updates the pages that do not need the database.
      const isCurrent = nodeWithoutQuorum && document.querySelector('[data-without-database]');
      markStale(!isCurrent, nodeWithoutQuorum ? 'No quorum' : 'Offline');
      connection.node = nodeWithoutQuorum || connection.node;
      nodeWithoutQuorum = '';
      await sleep(wait);
      wait = Math.min(wait * 2, RETRY_DELAYS[1]);
    }
  }
}

/** Navigates through the current node while the original node is down. @param {string} address */
const navigate = async (address) => showResponse(await request(address, {}));

/**
 * Submits a form with an idempotency key, and retries through the current node until the outcome is known or time runs out.
 * @param {string} address
 * @param {URLSearchParams} body
 */
async function submitWithRetry(address, body) {
  body.set('once', crypto.randomUUID());
  for (const end = Date.now() + SUBMIT_TIMEOUT; Date.now() < end; body.set('again', 'true')) {
    const response = await request(address, { method: 'POST', body, signal: submissions.signal }).catch(() => null);
    if (response && response.status !== 503) return response;
    await sleep(RETRY_DELAYS[0]);
  }
  throw new Error('no response');
}

/** Replaces the current page with a response. @param {Response} response */
async function showResponse(response, keepsPosition = false) {
  const page = parse(await response.text());
  const { pathname, search, hash } = new URL(response.url);
  if (pathname + search !== location.pathname + location.search) history.pushState(null, '', pathname + search + hash);
  document.title = page.title;
  navigations += 1;
  // Removing the element restarts the 30-second timer for the next revealed secret.
  document.querySelector('.revealed')?.remove();
  show(page.body);
  if (!keepsPosition) scrollTo(0, 0);
  longPoll.abort();
}

document.addEventListener('click', (event) => {
  const link = /** @type {Element} */ (event.target).closest('a');
  if (connection.node === HOME || !link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  // The attribute is used because the `href` property of an SVG link is not a string.
  const to = new URL(link.getAttribute('href') ?? '', location.href);
  if (to.origin !== HOME || link.hasAttribute('download')) return;
  event.preventDefault();
  navigate(to.pathname + to.search);
});

/** Browsers refuse to read a file that has changed since it was selected. It must be selected again. @param {HTMLFormElement} form */
async function hasUnreadableFile(form) {
  for (const field of all('[type=file]').filter((candidate) => candidate.form === form)) {
    const reads = await Promise.allSettled([...field.files ?? []].map((file) => file.slice(0, 1).arrayBuffer()));
    if (reads.every(({ status }) => status === 'fulfilled')) continue;
    field.value = '';
    return true;
  }
  return false;
}

/** The server converts a local time with the offset that applies on its date. */
function fillTimeOffsets() {
  for (const time of all('[type=datetime-local]')) {
    const offset = /** @type {HTMLInputElement} */ (time.nextElementSibling);
    offset.value = `${-new Date(time.value).getTimezoneOffset() || 0}`;
  }
}

/** Counts the changes of a form, so that the response to an earlier one is discarded. */
let edits = 0;

/**
 * Refreshes what the server derives from a form's fields: its commands, and what it deletes. The commands stay hidden
 * until they match the fields again.
 * @param {HTMLFormElement} form
 */
async function refreshDerived(form) {
  edits += 1;
  const edit = edits;
  const startedAt = navigations;
  const url = location.pathname + location.search;
  all('#commands')[0].setAttribute('aria-busy', 'true');
  await sleep(RETRY_DELAYS[0]);
  while (edit === edits && startedAt === navigations && form.isConnected) {
    fillTimeOffsets();
    const body = new URLSearchParams(/** @type {any} */ (new FormData(form)));
    body.set('then', 'derive');
    const response = request(url, { method: 'POST', body });
    const page = parse(await response.then((received) => received.text(), () => ''));
    if (edit !== edits || !form.isConnected) return;
    if (page.getElementById('commands')) {
      for (const part of all('[data-derived]')) patch(part, page.getElementById(part.id) ?? part);
      return all('#commands')[0].removeAttribute('aria-busy');
    }
    await sleep(RETRY_DELAYS[1]);
  }
}

document.addEventListener('input', (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  if (field.form?.querySelector('#commands') && !field.closest('[data-derived]')) refreshDerived(field.form);
});

document.addEventListener('submit', async (event) => {
  const form = /** @type {HTMLFormElement} */ (event.target);
  fillTimeOffsets();
  const isPageForm = form.method === 'post' && form.closest('.bar ~ main');
  if (connection.node === HOME && !isPageForm) return;
  event.preventDefault();
  if (form.hasAttribute('aria-busy')) return;
  const formData = new FormData(form, event.submitter);
  const fields = new URLSearchParams(/** @type {any} */ (formData));
  // A button named "action" shadows `form.action`.
  const { pathname, search } = new URL(form.getAttribute('action') ?? '', location.href);
  root.removeAttribute('data-unsure');
  root.removeAttribute('data-unreadable');
  form.setAttribute('aria-busy', 'true');
  try {
    if (form.method !== 'post') return await navigate(`${pathname}?${fields}`);
    if (await hasUnreadableFile(form)) return root.setAttribute('data-unreadable', '');
    const body = form.enctype === 'multipart/form-data' ? formData : fields;
    const response = await (form.hasAttribute('data-once') ? submitWithRetry(pathname + search, fields) : request(pathname + search, { method: 'POST', body }));
    if (response.redirected && connection.node === HOME && !form.hasAttribute('data-stay')) return location.assign(response.url);
    // An error response is patched in around the form, which preserves typed input and selected files.
    await showResponse(response, form.hasAttribute('data-preview') && response.ok);
  } catch {
    root.setAttribute('data-unsure', '');
  } finally {
    if (form.matches(':popover-open')) form.hidePopover();
    form.removeAttribute('aria-busy');
  }
});

addEventListener('popstate', () => {
  if (connection.node === HOME) location.reload();
  else navigate(location.pathname + location.search);
});

const singleKeys = /** @type {HTMLInputElement | null} */ (document.getElementById('single-keys'));
try {
  if (singleKeys) singleKeys.checked = localStorage.getItem('keys') !== 'false';
  singleKeys?.addEventListener('change', () => localStorage.setItem('keys', `${singleKeys.checked}`));
  const theme = localStorage.getItem('theme');
  if (theme) root.dataset.theme = theme;
} catch { /* Local storage is unavailable, so the defaults apply. */ }

localise(document);
if (announced) {
  pollForever();
  // Only status changes are announced to screen readers, not every change of a time or count.
  const state = () => document.querySelector('.head .say use')?.getAttribute('href') ?? document.querySelector('h1')?.textContent;
  let known = state();
  setInterval(() => {
    if (known !== state()) announced.textContent = (document.querySelector('.head .say') ?? document.querySelector('h1'))?.textContent ?? '';
    known = state();
  }, 5000);
}

/** Scales the topology by a factor, or fits it to the page if the factor is 0. @param {number} factor */
function zoom(factor) {
  const width = Math.min(Math.max(all('.plan')[0].getBoundingClientRect().width * factor, 200), 20_000);
  root.style.setProperty('--plan-width', factor ? `${width}px` : '');
  root.style.setProperty('--plan-limit', factor ? 'none' : '100%');
}

// The topology scrolls to the selected instance, without moving the page.
for (const ring of all('.topology .ring')) {
  const [frame, target] = [all('.topology')[0].getBoundingClientRect(), ring.getBoundingClientRect()];
  all('.topology')[0].scrollBy(target.x - frame.x - frame.width / 2, target.y - frame.y - frame.height / 2);
}

document.addEventListener('click', (event) => {
  const target = /** @type {Element} */ (event.target);
  const button = target.closest('button');
  if (button?.hasAttribute('data-copy')) navigator.clipboard?.writeText(button.previousElementSibling?.textContent ?? '');
  if (button?.dataset.zoom) zoom(Number(button.dataset.zoom));
  if (button?.hasAttribute('data-theme-switch')) {
    const dark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
    root.dataset.theme = dark ? 'light' : 'dark';
    try { localStorage.setItem('theme', root.dataset.theme); } catch { /* The theme then applies only to this page. */ }
  }
  for (const open of document.querySelectorAll('details.drop[open]')) {
    if (!open.contains(target)) open.removeAttribute('open');
  }
});

let lastKey = '';

/** Runs a single-key shortcut, and returns whether the key has one. @param {string} key */
function press(key) {
  const [before, rows] = [lastKey, all('main tbody tr').flatMap((row) => row.querySelector('a') ?? [])];
  const at = rows.findIndex((row) => row === document.activeElement);
  lastKey = key;
  if (before === 'g' && SHORTCUT_PAGES[key]) all(`#nav > a[href$="/${SHORTCUT_PAGES[key]}"]`)[0].click();
  else if (key === '/') all('[aria-keyshortcuts="/"]')[0]?.select();
  else if (key === '?') all('#keys')[0].togglePopover();
  else if (key === 'j' || key === 'k') rows[at + (key === 'j' ? 1 : -1)]?.focus();
  else return false;
  return true;
}

document.addEventListener('change', async (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  countSelection();
  // Only the most recently selected archive or directory is uploaded.
  if (field.matches('.drop-here')) all('.drop-here').filter((other) => other !== field).forEach((other) => { other.value = ''; });
  if (field.dataset.load) {
    all(`#${field.dataset.load}`)[0].value = await field.files?.[0]?.text() ?? '';
    if (field.form?.querySelector('#commands')) refreshDerived(field.form);
  }
  if (field.form?.hasAttribute('data-preview') && field.name !== 'confirmation') {
    while (field.form?.hasAttribute('aria-busy')) await sleep(RETRY_DELAYS[0]);
    all('[value=preview]')[0]?.click();
  }
});

/** Suggests pages and resources while the user types in the search dialog. */
document.addEventListener('input', async (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  const term = field.value;
  if (field.id !== 'wanted') return;
  await sleep(RETRY_DELAYS[0]);
  if (field.value !== term) return;
  const address = `${field.form?.getAttribute('action')?.replace(/go$/, 'find')}?${new URLSearchParams({ search: term })}`;
  // Without suggestions, Enter still searches.
  const page = await request(address, {}).then((response) => response.text(), () => '');
  if (field.value === term) all('#suggestions')[0].replaceChildren(...[...parse(page).querySelectorAll('main td a')].slice(0, 8));
});

/** A text field is a text area, so that pasted line breaks survive. While it has one line, Enter submits its form. */
document.addEventListener('keydown', (event) => {
  const field = /** @type {HTMLTextAreaElement} */ (event.target);
  const isPlainEnter = event.key === 'Enter' && !event.shiftKey && !event.isComposing;
  if (!isPlainEnter || !field.matches('textarea[data-line]') || field.value.includes('\n')) return;
  event.preventDefault();
  field.form?.requestSubmit(field.form.querySelector('button:not([type=button])'));
});

document.addEventListener('keydown', (event) => {
  const isTyped = /** @type {Element} */ (event.target).closest('input, textarea, select');
  if (event.ctrlKey || event.metaKey) {
    if (event.key === 'k' && all('#go-to')[0]?.togglePopover(true)) event.preventDefault();
  } else if (singleKeys?.checked && !isTyped && !event.altKey && press(event.key)) {
    event.preventDefault();
  }
  if (event.key !== 'Escape') return;
  for (const open of document.querySelectorAll('details.drop[open]')) {
    open.removeAttribute('open');
    open.querySelector('summary')?.focus();
  }
});
