// Makes a part of the page match new HTML. Elements are matched by what they stand for, never by their position, so
// focus, typed input and open dialogs cannot move to another field or resource.

/** The attributes that say which field or resource an element belongs to. */
const IDENTITY = ['id', 'data-key', 'name', 'action', 'method', 'href', 'popovertarget'];

/** @param {Node} node */
export function identify(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const parts = [node.tagName, ...IDENTITY.map((name) => node.getAttribute(name))];
  if (node.matches('[id], [data-key]')) return JSON.stringify(parts);
  if (node.matches('tr, li')) parts.push(node.textContent);
  if (node.matches('div, form, section, details, p, ul, ol')) parts.push(node.classList[0]);
  if (node.matches('button, option, [type=checkbox], [type=radio]')) parts.push(node.getAttribute('value'));
  if (node.matches('form')) parts.push(node.querySelector('[name=of], [name=operation]')?.getAttribute('value') ?? null);
  return JSON.stringify(parts);
}

/**
 * @typedef {object} Ownership
 * @property {(element: Element) => boolean} isFrozen Whether an element stays as it is.
 * @property {(element: Element) => boolean} isKept Whether an element stays although the new HTML lacks it.
 */

/** @type {Ownership} */
const UNOWNED = { isFrozen: () => false, isKept: () => false };

/** @param {Element} old @param {Element} next */
function patchAttributes(old, next) {
  let kept = ['aria-busy'];
  if (old.matches('details')) kept = ['open'];
  if (old.matches('input:not([type=hidden])')) kept = ['value', 'checked'];
  for (const { name } of [...old.attributes]) {
    if (!next.hasAttribute(name) && !kept.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value && !kept.includes(name)) old.setAttribute(name, value);
  }
}

/**
 * Pairs each new child with an old one, and removes the other old children.
 * @param {Element} old @param {Element} next @param {Ownership} ownership
 */
function matchChildren(old, next, ownership) {
  /** @type {Map<string, ChildNode[]>} */
  const unmatched = new Map();
  for (const child of old.childNodes) {
    const identity = identify(child);
    if (!unmatched.get(identity)?.push(child)) unmatched.set(identity, [child]);
  }
  const pairs = [...next.childNodes].map((wanted) => ({ wanted, present: unmatched.get(identify(wanted))?.shift() }));
  for (const rest of [...unmatched.values()].flat()) {
    if (!(rest instanceof Element && ownership.isKept(rest))) rest.remove();
  }
  return pairs;
}

/** Moving an element would close its dialog, take its focus and reset its scrolling. @param {Node} node */
const mustStayInPlace = (node) => node instanceof Element
  && (node.contains(document.activeElement) || node.matches(':popover-open, :has(:popover-open, .tail)'));

/** @param {Element} old @param {Element} next @param {Ownership} ownership */
export function patch(old, next, ownership = UNOWNED) {
  if (old.hasAttribute('data-own') || ownership.isFrozen(old)) return;
  patchAttributes(old, next);
  const pairs = matchChildren(old, next, ownership);
  const matched = new Set(pairs.map(({ present }) => present));
  let position = old.firstChild;
  for (const { wanted, present } of pairs) {
    while (position && !matched.has(position)) position = position.nextSibling;
    if (present && (present === position || mustStayInPlace(present))) position = present.nextSibling;
    else old.insertBefore(present ?? wanted, position);
    if (present instanceof Element) patch(present, /** @type {Element} */ (wanted), ownership);
    else if (present && present.nodeValue !== wanted.nodeValue) present.nodeValue = wanted.nodeValue;
  }
}
