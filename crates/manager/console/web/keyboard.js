// Keyboard shortcuts, and the suggestions of the search dialog.

import { RETRY_DELAYS, all, parse, sleep } from './dom.js';

/** @type {Record<string, string>} The page that `g` followed by each letter opens. */
const SHORTCUT_PAGES = { b: 'blueprints', c: 'cluster', d: 'deployments', e: 'executions' };

const singleKeys = /** @type {HTMLInputElement | null} */ (document.getElementById('single-keys'));
try {
  if (singleKeys) singleKeys.checked = localStorage.getItem('keys') !== 'false';
  singleKeys?.addEventListener('change', () => localStorage.setItem('keys', `${singleKeys.checked}`));
} catch { /* Local storage is unavailable, so the default applies. */ }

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

/** Suggests pages and resources while the user types in the search dialog. */
document.addEventListener('input', async (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  const term = field.value;
  if (field.id !== 'wanted') return;
  await sleep(RETRY_DELAYS[0]);
  if (field.value !== term) return;
  const address = `${field.form?.getAttribute('action')?.replace(/go$/, 'find')}?${new URLSearchParams({ search: term })}`;
  // Without suggestions, Enter still searches.
  const page = await fetch(address).then((response) => response.text(), () => '');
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
