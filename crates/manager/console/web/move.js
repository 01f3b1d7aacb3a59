// Moves the page to another node when its own has failed. Behind a virtual IP or a load balancer, the page stays.

import { RETRY_DELAYS, all, currentUrl, leave, root } from './dom.js';
import { collectDraft } from './draft.js';
import { notifyOnNextPage } from './notices.js';
import { abandonRequests } from './submit.js';

/** Time in milliseconds that a node has to show that it is alive. */
const PROBE_TIMEOUT = 1000;

const isOnNode = Boolean(root.dataset.home) && new URL(root.dataset.home ?? '').origin === location.origin;
const otherNodes = isOnNode ? (root.dataset.others ?? '').split(' ').filter(Boolean) : [];

/** @param {string} node @param {number} timeout @returns {Promise<'serving' | 'no quorum' | 'unreachable'>} */
const probe = (node, timeout) => fetch(`${node}/console/ready`, { credentials: 'omit', cache: 'no-store', signal: AbortSignal.timeout(timeout) })
  .then(({ status }) => /** @type {const} */ ({ 204: 'serving', 409: 'no quorum' })[status] ?? 'unreachable', () => 'unreachable');

/** @param {string} node */
async function moveTo(node) {
  // A revealed secret is shown only once, so the user gets the time to copy it.
  await Promise.allSettled(all('.revealed').flatMap((value) => value.getAnimations()).map(({ finished }) => finished));
  const form = Object.assign(document.createElement('form'), { method: 'post', action: `${node}/console/arrive` });
  const fields = { pass: root.dataset.pass, to: currentUrl() + location.hash, draft: JSON.stringify(collectDraft()) };
  for (const [name, value] of Object.entries(fields)) form.append(Object.assign(document.createElement('input'), { type: 'hidden', name, value }));
  form.toggleAttribute('data-own');
  root.append(form);
  form.submit();
  // The page is still here if the user has stopped the navigation.
  await new Promise((resolve) => setTimeout(resolve, 10 * RETRY_DELAYS[1]));
}

/** Moves the page if another node works better than its own. Returns the state of its own node. */
export async function moveIfNodeFailed() {
  const others = otherNodes.map((node) => probe(node, 2 * PROBE_TIMEOUT));
  const own = await probe(location.origin, PROBE_TIMEOUT);
  if (own === 'serving') return own;
  const firstWith = (/** @type {string} */ wanted) => Promise
    .any(others.map(async (state, at) => (await state === wanted ? otherNodes[at] : Promise.reject())))
    .catch(() => null);
  const target = await firstWith('serving') ?? (own === 'unreachable' ? await firstWith('no quorum') : null);
  if (target) await moveTo(target);
  if (own === 'unreachable') abandonRequests();
  return own;
}

/** Warns about nodes that the page cannot move to. Browsers block requests to a node with an untrusted certificate. */
export async function listUnreachableNodes() {
  const states = await Promise.all(otherNodes.map((node) => probe(node, RETRY_DELAYS[1])));
  const lines = otherNodes.filter((_, at) => states[at] === 'unreachable').map((node) => {
    const line = document.createElement('p');
    const link = Object.assign(document.createElement('a'), { href: node + currentUrl(), target: '_blank', text: 'Open the node' });
    line.append(`Your browser cannot reach ${new URL(node).host} or does not trust its certificate, so this page cannot move to that node. `, link, ' to check.');
    return line;
  });
  all('#unreachable')[0]?.replaceChildren(...lines);
}
addEventListener('focus', () => all('#unreachable > *').length && listUnreachableNodes());

// The other node has set its session cookie, which the browser sends only with a navigation that starts there.
for (const link of all('#arrival')) {
  leave('draft', JSON.parse(link.dataset.draft || 'null'));
  notifyOnNextPage(link.dataset.notice ?? '');
  location.replace(link.getAttribute('href') ?? '');
}
