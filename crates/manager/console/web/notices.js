// The message in the corner of the page: the result of an action, or the reason why one is unavailable.

import { all, leave, take } from './dom.js';

const [notice] = all('#notice');

/** Shows a message until the user clicks anywhere. @param {string} text */
export function notify(text) {
  if (notice) notice.textContent = text;
}

/** @param {string} text */
export const notifyOnNextPage = (text) => leave('notice', text);

document.addEventListener('click', (event) => {
  const target = /** @type {Element} */ (event.target);
  // A script's own click, such as that for a preview, does not mean that the user has read the message.
  if (event.isTrusted && target !== notice) notify(target.closest('.unavailable')?.getAttribute('title') ?? '');
});

notify(take('notice') ?? '');
