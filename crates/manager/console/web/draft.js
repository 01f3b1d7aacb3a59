// Collects what the user has entered, and puts it back into the same page on another node.

import { fieldsOf, renderWith } from './derived.js';
import { RETRY_DELAYS, all, currentUrl, leave, root, sleep, take } from './dom.js';
import { notify } from './notices.js';
import { editedForms } from './page.js';
import { identify } from './patch.js';
import { selection, showSelection } from './selection.js';
import { pendingRequest, send } from './submit.js';
import { localise } from './times.js';

/** Time in milliseconds for which a draft waits for its form, which a page lacks while the database is unavailable. */
const FORM_TIMEOUT = 600_000;

/**
 * @typedef {object} FormDraft
 * @property {string} identity
 * @property {string} fields
 * @property {boolean} isOpen Whether the form is an open dialog.
 * @property {string} confirmationId It changes with the loss that the user has confirmed.
 * @property {string} focusedId
 */

/**
 * @typedef {object} Draft
 * @property {string} url
 * @property {FormDraft[]} forms
 * @property {string[]} selection
 * @property {number} scroll
 * @property {boolean} hasFiles
 * @property {boolean} isUnsure Whether a request has got no response, and cannot be repeated safely.
 * @property {{url: string, body: string, result: string} | null} retry
 */

/** The drafts that have not been put back yet. @type {FormDraft[]} */
let waiting = [];

/** @param {HTMLFormElement} form @returns {FormDraft} */
const describe = (form) => ({
  identity: identify(form),
  fields: `${fieldsOf(form)}`,
  isOpen: form.matches(':popover-open'),
  confirmationId: all('[name=confirmation]', form)[0]?.id ?? '',
  focusedId: all('[id]:focus', form)[0]?.id ?? '',
});

/** @returns {Draft} */
export function collectDraft() {
  const isWaiting = (/** @type {Element} */ form) => waiting.some(({ identity }) => identity === identify(form));
  const isUsed = (/** @type {Element} */ form) => editedForms.has(form) || form.matches(':popover-open, [data-derives]');
  const forms = [...document.forms].filter((form) => isUsed(form) && !isWaiting(form));
  const retry = pendingRequest?.body.has('once') ? { ...pendingRequest, body: `${pendingRequest.body}` } : null;
  return {
    url: currentUrl(),
    forms: [...waiting, ...forms.map(describe)],
    selection: [...selection],
    scroll: scrollY,
    hasFiles: all('[type=file][name]').some(({ value }) => value),
    isUnsure: root.hasAttribute('data-unsure') || Boolean(pendingRequest && !retry),
    retry,
  };
}

/** @param {HTMLFormElement} form @param {URLSearchParams} fields */
function fill(form, fields) {
  for (const field of all(':is(input, select, textarea)[name]:not([type=hidden], [type=file])', form)) {
    if (field.matches('[type=checkbox], [type=radio]')) field.checked = fields.has(field.name, field.value);
    else field.value = fields.get(field.name) ?? field.value;
  }
}

/** Returns whether the draft was put back. @param {FormDraft} draft */
async function restoreForm(draft) {
  const find = (/** @type {Document} */ page) => [...page.forms].find((form) => identify(form) === draft.identity);
  const fields = new URLSearchParams(draft.fields);
  let form = find(document);
  if (form?.dataset.derives) {
    // Such a form depends on data that may have changed, so the server renders it for the user's values.
    form.inert = true;
    const rendered = find(await renderWith(form, new URLSearchParams(fields)));
    if (!rendered) return false;
    localise(rendered);
    form.replaceWith(rendered);
    form = rendered;
    const confirmation = all('[name=confirmation]', form).find(({ id }) => id === draft.confirmationId);
    if (confirmation) confirmation.value = fields.get('confirmation') ?? '';
    all('[value=preview]', form)[0]?.click();
  } else if (form) {
    if (draft.isOpen) form.showPopover();
    fill(form, fields);
  }
  if (!form) return draft.isOpen;
  editedForms.add(form);
  document.getElementById(draft.focusedId)?.focus({ preventScroll: true });
  return true;
}

/** @param {Draft} draft */
async function restore(draft) {
  for (const name of draft.selection) selection.add(name);
  showSelection();
  root.toggleAttribute('data-unsure', draft.isUnsure);
  waiting = draft.forms;
  const restoreWaiting = async () => {
    for (const form of waiting) {
      if (await restoreForm(form)) waiting = waiting.filter((other) => other !== form);
    }
  };
  await restoreWaiting();
  scrollTo(0, draft.scroll);
  if (draft.hasFiles) notify('This page has moved to another node. Select your files again.');
  if (draft.retry) {
    const body = new URLSearchParams(`${draft.retry.body}&again=true`);
    await send(document.querySelector('form.form') ?? document.createElement('form'), { ...draft.retry, body });
  }
  for (const end = Date.now() + FORM_TIMEOUT; waiting.length && Date.now() < end;) {
    await sleep(RETRY_DELAYS[0] * 5);
    await restoreWaiting();
  }
}

/** @type {Draft | null} */
const arrived = take('draft');
if (arrived?.url === currentUrl()) restore(arrived);
// The session has ended, and the login leads back to the page.
else if (arrived && location.pathname === '/console/login') leave('draft', { ...arrived, retry: null });
