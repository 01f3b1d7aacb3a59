// Shows a new version of the page, without touching what the user is doing.

import { all, currentUrl, root } from './dom.js';
import { patch } from './patch.js';
import { showSelection } from './selection.js';
import { localise } from './times.js';

/** The forms in which the user has entered something. @type {WeakSet<Element>} */
export const editedForms = new WeakSet();

document.addEventListener('input', (event) => {
  const { form } = /** @type {HTMLInputElement} */ (event.target);
  if (form && !form.matches('#selection')) editedForms.add(form);
});

/** A log starts at its end, where its scroll position is 0. @param {Element} element */
const isScrolledBack = (element) => element.matches('.tail') && element.scrollTop < -4;

/** @param {Element} element */
const hasUserInput = (element) => element.matches(':popover-open') || editedForms.has(element);

/** @param {Element} element */
const isInUse = (element) => element.matches('form.form, form[data-derives]') || hasUserInput(element) || isScrolledBack(element);

/** The URL whose content the page shows. */
let shownUrl = currentUrl();

/**
 * @param {HTMLElement} body
 * @param {{form: HTMLFormElement, isAccepted: boolean}} [submission] The form that the body responds to.
 */
export function show(body, submission) {
  const { form, isAccepted } = submission ?? {};
  const keepsInput = (/** @type {Element} */ element) => (element === form ? !isAccepted && element.matches('.form') : hasUserInput(element));
  localise(body);
  patch(document.body, body, {
    isFrozen: (element) => element !== form && isInUse(element),
    isKept: (element) => [element, ...all('form', element)].some(keepsInput),
  });
  shownUrl = currentUrl();
  showSelection();
  root.toggleAttribute('data-outdated', body.dataset.script !== document.scripts[0].getAttribute('src'));
}

/** Fetches the changes that a part of the page has skipped while it was in use. */
function catchUp() {
  if (document.body.dataset.shown === 'still') return;
  document.body.dataset.shown = '';
  dispatchEvent(new Event('pagereplaced'));
}

document.addEventListener('toggle', (event) => {
  const dialog = /** @type {Element} */ (event.target);
  if (!(dialog instanceof HTMLFormElement) || dialog.matches(':popover-open')) return;
  // A typed confirmation must not serve a later visit of the dialog.
  dialog.reset();
  editedForms.delete(dialog);
  catchUp();
}, { capture: true });

document.addEventListener('scrollend', ({ target }) => {
  if (target instanceof Element && target.matches('.tail') && !isScrolledBack(target)) catchUp();
}, { capture: true });

addEventListener('popstate', () => currentUrl() === shownUrl || location.reload());
