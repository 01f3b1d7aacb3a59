// Helpers that all scripts of the console share.

export const root = document.documentElement;

/** Initial and maximum retry delay in milliseconds. */
export const RETRY_DELAYS = [200, 5000];

/** @type {{createHTML: (text: string) => any}} */
const policy = /** @type {any} */ (window).trustedTypes?.createPolicy('conclave', { createHTML: (/** @type {string} */ text) => text })
  ?? { createHTML: (text) => text };

/** @param {string} text */
export const parse = (text) => new DOMParser().parseFromString(policy.createHTML(text), 'text/html');

/** @param {string} selector @param {ParentNode} within */
export const all = (selector, within = document) => /** @type {HTMLInputElement[]} */ ([...within.querySelectorAll(selector)]);

export const currentUrl = () => location.pathname + location.search;

/** Sleeps, and wakes early when the browser comes back online. @param {number} time */
export const sleep = (time) => new Promise((resolve) => {
  setTimeout(resolve, time);
  window.ononline = resolve;
});

/** Leaves a value for the next page of this tab. @param {string} name @param {unknown} value */
export function leave(name, value) {
  try {
    sessionStorage.setItem(name, JSON.stringify(value));
  } catch (error) {
    console.warn(`failed to keep the ${name} for the next page`, error);
  }
}

/** Returns and removes what the previous page has left, or null. @param {string} name */
export function take(name) {
  try {
    const value = JSON.parse(sessionStorage.getItem(name) ?? 'null');
    sessionStorage.removeItem(name);
    return value;
  } catch {
    // The browser's settings forbid storage, so nothing was left.
    return null;
  }
}
