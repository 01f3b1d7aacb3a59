// The small controls of a page: the theme, copy buttons, menus, file fields and the topology's zoom.

import { all, root } from './dom.js';

try {
  const theme = localStorage.getItem('theme');
  if (theme) root.dataset.theme = theme;
} catch { /* Local storage is unavailable, so the default applies. */ }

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

document.addEventListener('change', async (event) => {
  const field = /** @type {HTMLInputElement} */ (event.target);
  // Only the most recently selected archive or directory is uploaded.
  if (field.matches('.drop-here')) all('.drop-here').filter((other) => other !== field).forEach((other) => { other.value = ''; });
  if (!field.dataset.load) return;
  const [target] = all(`#${field.dataset.load}`);
  target.value = await field.files?.[0]?.text() ?? '';
  target.dispatchEvent(new Event('input', { bubbles: true }));
});
