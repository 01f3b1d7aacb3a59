// Shows and reads times in the user's time zone.

import { all } from './dom.js';

/** Formats a time with its date. The current year is omitted. @param {Date} at */
export const formatTime = (at) => at.toLocaleString('en-GB', {
  day: 'numeric', month: 'short', year: at.getFullYear() === new Date().getFullYear() ? undefined : 'numeric', hour: '2-digit', minute: '2-digit', second: '2-digit',
});

/** Converts times from UTC to the user's time zone. The tooltip keeps the UTC value. @param {ParentNode} within */
export function localise(within) {
  for (const time of within.querySelectorAll('time[datetime]')) {
    time.textContent = formatTime(new Date(time.getAttribute('datetime') ?? ''));
  }
}

/** The server converts a local time with the offset that applies on its date. */
export function fillTimeOffsets() {
  for (const time of all('[type=datetime-local]')) {
    const offset = /** @type {HTMLInputElement} */ (time.nextElementSibling);
    offset.value = `${-new Date(time.value).getTimezoneOffset() || 0}`;
  }
}

// The forms for schedules and tokens name this zone.
document.cookie = `conclave_zone=${Intl.DateTimeFormat().resolvedOptions().timeZone}; Path=/console; Secure; SameSite=Strict`;
localise(document);
