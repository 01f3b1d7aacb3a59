// The ticked rows of a list. They stay ticked when rows move, and on the list's other pages.

import { all, leave, take } from './dom.js';

const CHECKBOXES = 'td.tickcol input';

/** The names of the ticked checkboxes. @type {Set<string>} */
export const selection = new Set();

export function showSelection() {
  const boxes = all(CHECKBOXES);
  for (const box of boxes) box.checked = selection.has(box.name);
  const elsewhere = selection.size - boxes.filter((box) => box.checked).length;
  const text = `${selection.size} selected${elsewhere ? `, ${elsewhere} of them not on this page` : ''}`;
  for (const title of all('#selected')) title.textContent = text;
}

document.addEventListener('change', (event) => {
  const box = /** @type {HTMLInputElement} */ (event.target);
  if (!box.matches(CHECKBOXES)) return;
  if (box.checked) selection.add(box.name);
  else selection.delete(box.name);
  showSelection();
});

document.addEventListener('click', (event) => {
  if (!(/** @type {Element} */ (event.target).matches('[data-clear-selection]'))) return;
  selection.clear();
  showSelection();
});

document.addEventListener('formdata', (event) => {
  if (!(/** @type {Element} */ (event.target).matches('#selection'))) return;
  for (const name of selection) /** @type {FormDataEvent} */ (event).formData.set(name, 'on');
});

addEventListener('pagehide', () => leave('selection', { list: location.pathname, names: [...selection] }));

const previous = take('selection');
for (const name of previous?.list === location.pathname ? previous.names : []) selection.add(name);
// The browser restores the checkboxes of an earlier visit after the scripts have run.
addEventListener('pageshow', showSelection);
showSelection();
