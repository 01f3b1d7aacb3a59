// Keeps the page up to date by long polling, and notices when its node fails.

import { refreshDerived } from './derived.js';
import { RETRY_DELAYS, all, currentUrl, parse, root, sleep } from './dom.js';
import { listUnreachableNodes, moveIfNodeFailed } from './move.js';
import { show } from './page.js';
import { patch } from './patch.js';
import { formatTime } from './times.js';

/** Time in milliseconds after which a silent node is probed. Nodes send a heartbeat every 500 ms. */
const HEARTBEAT_TIMEOUT = 1500;
/** @type {Record<string, string>} Maps a heartbeat character to the failover step that it reports. */
const STEPS = { '\t': '1', ' ': '2' };
/** Three consecutive "no quorum" heartbeats mean that the node is partitioned, not just waiting for an election. */
const NO_QUORUM = '\r\r\r';

let longPoll = new AbortController();
/** Counts the times that something other than a poll has replaced the page, which outdates the current poll. */
let replacements = 0;
addEventListener('pagereplaced', () => {
  replacements += 1;
  longPoll.abort();
});

/** The last time that the node confirmed that the page is up to date. */
let lastConfirmed = new Date();
/** The last three heartbeats. They can belong to several polls. */
let heartbeats = '';

/** @param {string} reason Why the page may be out of date, or an empty string if it is not. */
function markStale(reason) {
  if (!reason) lastConfirmed = new Date();
  const [age] = all('#age');
  const text = reason && `${reason}. Last updated at ${formatTime(lastConfirmed)}.`;
  if (text === age.textContent) return;
  root.toggleAttribute('data-stale', Boolean(reason));
  age.textContent = text;
  listUnreachableNodes();
}

/** Returns the page's new body, or an empty string if it has not changed. */
async function pollForChange() {
  const poll = new AbortController();
  longPoll = poll;
  let watchdog = setTimeout(() => poll.abort(), HEARTBEAT_TIMEOUT);
  const headers = { 'Conclave-Shown': document.body.dataset.shown ?? '' };
  try {
    const response = await fetch(currentUrl(), { headers, signal: poll.signal, cache: 'no-store' });
    if (response.redirected) return '<body data-reload></body>';
    if (!response.ok) throw new Error(`${response.status}`);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ''; ;) {
      clearTimeout(watchdog);
      watchdog = setTimeout(() => poll.abort(), HEARTBEAT_TIMEOUT);
      const part = await reader?.read();
      if (!part || part.done) return text.trim();
      text += part.value;
      if (!text.trim()) heartbeats = (heartbeats + part.value).slice(-NO_QUORUM.length);
      if (heartbeats === NO_QUORUM) throw new Error('node has no quorum');
      root.dataset.step = text.trim() ? '' : STEPS[text.slice(-1)] ?? '';
      if (text.endsWith('\n')) markStale('');
    }
  } finally {
    clearTimeout(watchdog);
    poll.abort();
  }
}

async function pollForever() {
  let wait = RETRY_DELAYS[0];
  for (;;) {
    // A hidden tab sends no requests.
    while (document.hidden) await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    const startedAt = replacements;
    try {
      const text = await pollForChange();
      if (text && startedAt === replacements) {
        const { body } = parse(text);
        if (body.hasAttribute('data-reload')) return location.reload();
        show(body);
        for (const form of document.forms) if (form.dataset.derives === 'derive') refreshDerived(form);
      }
      wait = RETRY_DELAYS[0];
      markStale('');
    } catch {
      if (startedAt !== replacements) continue;
      heartbeats = '';
      const state = await moveIfNodeFailed();
      if (state === 'unreachable') markStale('Offline');
      // A node without a quorum still updates the pages that do not need the database.
      if (state === 'no quorum') markStale(all('[data-without-database]').length ? '' : 'No quorum');
      await sleep(wait);
      wait = Math.min(wait * 2, RETRY_DELAYS[1]);
    }
  }
}

/** Only status changes are announced to screen readers, not every change of a time or count. */
function announceStatusChanges() {
  const state = () => document.querySelector('.head .say use')?.getAttribute('href') ?? document.querySelector('h1')?.textContent;
  let known = state();
  setInterval(() => {
    if (known !== state()) all('#announced')[0].textContent = (document.querySelector('.head .say') ?? document.querySelector('h1'))?.textContent ?? '';
    known = state();
  }, 5000);
}

/** Keeps the login page's explanation of an outage current, and removes it after the recovery. @param {Element} outage */
async function followOutage(outage) {
  while (outage.isConnected) {
    await sleep(RETRY_DELAYS[1] / 2);
    const page = parse(await fetch(currentUrl()).then((response) => response.text()).catch(() => ''));
    const current = page.querySelector('.outage');
    if (current) patch(outage, current);
    else if (page.body.dataset.shown) all('.outage, #fault').forEach((part) => part.remove());
  }
}

if (all('#age').length) {
  pollForever();
  listUnreachableNodes();
  announceStatusChanges();
}
all('.outage').forEach(followOutage);
