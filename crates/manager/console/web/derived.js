// Refreshes what the server derives from a form's fields: its commands, what it deletes, and whether it is accepted.

import { RETRY_DELAYS, all, currentUrl, parse, sleep } from './dom.js';
import { patch } from './patch.js';
import { fillTimeOffsets } from './times.js';

/** Returns a form's fields. A file is represented by its name. @param {HTMLFormElement} form */
export function fieldsOf(form) {
  fillTimeOffsets();
  const entries = [...new FormData(form)].map(([name, value]) => [name, value instanceof File ? value.webkitRelativePath || value.name : value]);
  return new URLSearchParams(entries);
}

/**
 * Returns the page as the server shows it for these fields, or an empty document. Nothing is stored.
 * @param {HTMLFormElement} form @param {URLSearchParams} fields
 */
export async function renderWith(form, fields) {
  fields.set('then', form.dataset.derives ?? '');
  const response = fetch(currentUrl(), { method: 'POST', body: fields });
  return parse(await response.then((received) => received.text()).catch(() => ''));
}

/** Counts the refreshes, so that the response to an earlier one is discarded. */
let refreshes = 0;

/** @param {HTMLFormElement} form */
export async function refreshDerived(form) {
  refreshes += 1;
  const refresh = refreshes;
  const isCurrent = () => refresh === refreshes && form.isConnected;
  await sleep(RETRY_DELAYS[0]);
  while (isCurrent()) {
    const page = await renderWith(form, fieldsOf(form));
    if (!isCurrent()) return;
    if (page.getElementById('commands')) {
      for (const part of all('[data-derived]')) patch(part, page.getElementById(part.id) ?? part);
      return all('#commands')[0].removeAttribute('aria-busy');
    }
    await sleep(RETRY_DELAYS[1]);
  }
}

document.addEventListener('input', (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  if (field.form?.dataset.derives !== 'derive' || field.closest('[data-derived]')) return;
  // The commands stay hidden until they match the fields again.
  all('#commands')[0].setAttribute('aria-busy', 'true');
  refreshDerived(field.form);
});

document.addEventListener('change', async (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  if (field.form?.dataset.derives !== 'preview' || field.name === 'confirmation') return;
  while (field.form?.hasAttribute('aria-busy')) await sleep(RETRY_DELAYS[0]);
  all('[value=preview]')[0]?.click();
});
