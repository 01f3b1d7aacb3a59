// The console's only script: it keeps an open page up to date, and does what HTML can't. Without it all links and buttons work.
'use strict';

const root = document.documentElement;
/** Milliseconds without a sign of life after which a node counts as gone: it gives one each 500. */
const PATIENCE = 1500;
/** Milliseconds before the next question after a failure, doubled each time. */
const PAUSES = [200, 5000];
/** Milliseconds for which a form is sent again that does its work only once. */
const INSISTENCE = 10_000;

/** @type {Record<string, string>} The step of a change of the primary that a sign of life stands for. */
const STEPS = { '\t': '1', ' ': '2' };
/** So many of these in a row are no election: the node is cut off from the others. */
const CUT_OFF = '\r\r\r';
/** @type {Record<string, string>} Where `g` and a letter lead. */
const PLACES = { b: 'blueprints', c: 'cluster', d: 'deployments', e: 'executions' };

/** @type {{createHTML: (text: string) => any}} */
const policy = /** @type {any} */ (window).trustedTypes?.createPolicy('conclave', { createHTML: (/** @type {string} */ text) => text })
  ?? { createHTML: (text) => text };

/** Ends early when the network is back. @param {number} time */
const pause = (time) => new Promise((resolve) => {
  setTimeout(resolve, time);
  window.ononline = resolve;
});

/**
 * Whether one takes the place of the other as it is: what was typed into a field, or asked of a thing, must not become another's.
 * @param {Element} old
 * @param {Element} next
 */
const isSame = (old, next) => old.tagName === next.tagName && ['name', 'id'].every((key) => old.getAttribute(key) === next.getAttribute(key));

/**
 * Makes `old` what `next` is, and leaves alone what the user has opened, chosen or typed.
 * @param {Element} old
 * @param {Element} next
 */
function patch(old, next) {
  if (old.hasAttribute('data-own')) return;
  const kept = old.matches('details, dialog') ? ['open'] : old.matches('input:not([type=hidden])') ? ['value', 'checked'] : ['aria-busy'];
  for (const { name } of [...old.attributes]) {
    if (!next.hasAttribute(name) && !kept.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value && !kept.includes(name)) old.setAttribute(name, value);
  }
  const [mine, theirs] = [[...old.childNodes], [...next.childNodes]];
  theirs.forEach((wanted, at) => {
    const present = mine[at];
    if (present instanceof Element && wanted instanceof Element && isSame(present, wanted)) {
      patch(present, wanted);
    } else if (present instanceof Text && wanted instanceof Text) {
      if (present.data !== wanted.data) present.data = wanted.data;
    } else if (present) {
      present.replaceWith(wanted);
    } else {
      old.append(wanted);
    }
  });
  mine.slice(theirs.length).forEach((rest) => rest.remove());
}

/** Shows times in the zone of whoever looks. The server writes them in UTC, which is left in their titles. @param {ParentNode} within */
function localise(within) {
  for (const time of within.querySelectorAll('time[datetime]')) {
    const at = new Date(time.getAttribute('datetime') ?? '');
    time.textContent = at.toLocaleTimeString(undefined, { hour12: false });
  }
}

/** The node that the page was opened on. */
const HOME = location.origin;
/** Where the page asks now, where it can ask, and what lets it in there. */
const way = { node: HOME, nodes: [HOME], pass: '' };
/** Ends the question that is open. */
let question = new AbortController();
/** Ends what waits for a node that the page has left. */
let leaving = new AbortController();
/** Pages that were gone to without a new document. What is asked for one of them says nothing of the next. */
let visits = 0;

/**
 * Asks the node that the page has now.
 * @param {string} address
 * @param {RequestInit & {headers?: Record<string, string>}} options
 */
async function ask(address, options) {
  const away = way.node !== HOME;
  const headers = away ? { ...options.headers, 'Conclave-Pass': way.pass } : options.headers;
  const answer = await fetch(way.node + address, { ...options, headers, credentials: away ? 'omit' : 'same-origin', cache: 'no-store' });
  way.pass = answer.headers.get('Conclave-Pass') || way.pass;
  const nodes = answer.headers.get('Conclave-Nodes')?.split(' ') ?? [];
  // Home may be known to the cluster by another name.
  const isFirst = way.nodes.length < nodes.length;
  if (nodes.length) way.nodes = [HOME, ...nodes.filter((node) => node !== HOME)];
  if (isFirst) tryWays();
  return answer;
}

/** Below the page: how old it is, what screen readers are told, and the nodes that are out of reach. */
const [age, announced, closedWays] = document.getElementById('ways')?.children ?? [];

/** Says beforehand which nodes could not take over: a browser asks none whose certificate it does not trust. */
async function tryWays() {
  const lines = await Promise.all(way.nodes.filter((node) => node !== way.node).map((node) => fetch(`${node}/console/ready`, {
    mode: 'no-cors', credentials: 'omit', cache: 'no-store', signal: AbortSignal.timeout(PAUSES[1]),
  }).then(() => [], () => {
    const line = document.createElement('p');
    const link = Object.assign(document.createElement('a'), { href: node + location.pathname + location.search, target: '_blank', text: 'open it once' });
    line.append(`${new URL(node).host} can't take over this page: `, link, '.');
    return [line];
  })));
  closedWays.replaceChildren(...lines.flat());
}
addEventListener('focus', () => closedWays?.hasChildNodes() && tryWays());

/** When a node has last said that the page is up to date. */
let heard = new Date();

/** @param {boolean} isStale */
function markStale(isStale) {
  if (!isStale) heard = new Date();
  if (isStale === root.hasAttribute('data-stale')) return;
  root.toggleAttribute('data-stale', isStale);
  age.textContent = isStale ? `No node answers. This is how it was at ${heard.toLocaleTimeString(undefined, { hour12: false })}.` : '';
  tryWays();
}

/** @param {string} text */
const parse = (text) => new DOMParser().parseFromString(/** @type {any} */ (policy.createHTML(text)), 'text/html');

/** @param {HTMLElement} body */
function show(body) {
  localise(body);
  patch(document.body, body);
  root.toggleAttribute('data-outdated', body.dataset.script !== document.scripts[0].getAttribute('src'));
}

/** The page's next body, as soon as it is another one. */
async function changed() {
  question = new AbortController();
  const { signal } = question;
  const gone = () => question.abort();
  let watchdog = setTimeout(gone, PATIENCE);
  const headers = { 'Conclave-Shown': document.body.dataset.shown ?? '' };
  try {
    const answer = await ask(location.pathname + location.search, { headers, signal });
    if (!answer.ok) throw new Error(`${answer.status}`);
    const reader = answer.body?.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ''; ;) {
      clearTimeout(watchdog);
      watchdog = setTimeout(gone, PATIENCE);
      const part = await reader?.read();
      if (!part || part.done) return text.trim();
      text += part.value;
      if (text.endsWith(CUT_OFF)) throw new Error('cut off');
      root.dataset.step = text.trim() ? '' : STEPS[text.slice(-1)] ?? '';
      if (text.endsWith('\n')) markStale(false);
    }
  } finally {
    clearTimeout(watchdog);
    gone();
  }
}

async function follow() {
  let [wait, failures] = [PAUSES[0], 0];
  for (;;) {
    // Nobody looks: nothing is asked for.
    while (document.hidden) await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    const asked = visits;
    try {
      const text = await changed();
      if (text && asked === visits) {
        const { body } = parse(text);
        if (body.hasAttribute('data-reload')) return location.reload();
        show(body);
      }
      [wait, failures] = [PAUSES[0], 0];
      markStale(false);
    } catch {
      if (asked !== visits) continue;
      // The next node at once; a pause when all have been asked.
      way.node = way.nodes[(way.nodes.indexOf(way.node) + 1) % way.nodes.length];
      leaving.abort();
      leaving = new AbortController();
      failures += 1;
      if (failures % way.nodes.length) continue;
      markStale(true);
      await pause(wait);
      wait = Math.min(wait * 2, PAUSES[1]);
    }
  }
}

/** Goes to another page while the node of this one is gone. @param {string} address */
const visit = async (address) => arrive(await ask(address, {}));

/**
 * Sends a form that carries an id of its own, through whichever node the page has, until it is known what came of it.
 * @param {string} address
 * @param {URLSearchParams} body
 */
async function insist(address, body) {
  body.set('once', crypto.randomUUID());
  for (const end = Date.now() + INSISTENCE; Date.now() < end; body.set('again', 'true')) {
    const answer = await ask(address, { method: 'POST', body, signal: leaving.signal }).catch(() => null);
    if (answer && answer.status !== 503) return answer;
    await pause(PAUSES[0]);
  }
  throw new Error('no answer');
}

/** Shows an answer in place of this page. @param {Response} answer */
async function arrive(answer) {
  const page = parse(await answer.text());
  const { pathname, search, hash } = new URL(answer.url);
  if (pathname + search !== location.pathname + location.search) history.pushState(null, '', pathname + search + hash);
  document.title = page.title;
  visits += 1;
  // A secret that is shown has its own half minute.
  document.querySelector('.revealed')?.remove();
  show(page.body);
  scrollTo(0, 0);
  question.abort();
}

document.addEventListener('click', (event) => {
  const link = /** @type {Element} */ (event.target).closest('a');
  if (way.node === HOME || !link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  // Links in pictures know their address as a text alone.
  const to = new URL(link.getAttribute('href') ?? '', location.href);
  if (to.origin !== HOME || link.hasAttribute('download')) return;
  event.preventDefault();
  visit(to.pathname + to.search);
});

document.addEventListener('submit', async (event) => {
  const form = /** @type {HTMLFormElement} */ (event.target);
  const isOfPage = form.method === 'post' && form.closest('.bar ~ main');
  if (way.node === HOME && !isOfPage) return;
  event.preventDefault();
  if (form.hasAttribute('aria-busy')) return;
  const given = new FormData(form, event.submitter);
  const fields = new URLSearchParams(/** @type {any} */ (given));
  // `form.action` may be a button of that name.
  const { pathname, search } = new URL(form.getAttribute('action') ?? '', location.href);
  root.removeAttribute('data-unsure');
  form.setAttribute('aria-busy', 'true');
  try {
    if (form.method !== 'post') return await visit(`${pathname}?${fields}`);
    const body = form.enctype === 'multipart/form-data' ? given : fields;
    const answer = await (form.hasAttribute('data-once') ? insist(pathname + search, fields) : ask(pathname + search, { method: 'POST', body }));
    if (answer.redirected && way.node === HOME && !form.hasAttribute('data-stay')) return location.assign(answer.url);
    // What is refused is put around the form: so what was typed and chosen stays.
    await arrive(answer);
  } catch {
    root.setAttribute('data-unsure', '');
  } finally {
    if (form.matches(':popover-open')) form.hidePopover();
    form.removeAttribute('aria-busy');
  }
});

addEventListener('popstate', () => {
  if (way.node === HOME) location.reload();
  else visit(location.pathname + location.search);
});

const singleKeys = /** @type {HTMLInputElement | null} */ (document.getElementById('single-keys'));
try {
  if (singleKeys) singleKeys.checked = localStorage.getItem('keys') !== 'false';
  singleKeys?.addEventListener('change', () => localStorage.setItem('keys', `${singleKeys.checked}`));
  const theme = localStorage.getItem('theme');
  if (theme) root.dataset.theme = theme;
} catch { /* The browser keeps nothing for us. */ }

localise(document);
if (announced) {
  follow();
  // Screen readers hear of another state, and not of each time or count that comes with it.
  const state = () => document.querySelector('.head .say use')?.getAttribute('href') ?? document.querySelector('h1')?.textContent;
  let known = state();
  setInterval(() => {
    if (known !== state()) announced.textContent = (document.querySelector('.head .say') ?? document.querySelector('h1'))?.textContent ?? '';
    known = state();
  }, 5000);
}

document.addEventListener('click', (event) => {
  const target = /** @type {Element} */ (event.target);
  const button = target.closest('button');
  if (button?.hasAttribute('data-copy')) navigator.clipboard?.writeText(button.previousElementSibling?.textContent ?? '');
  if (button?.hasAttribute('data-theme-switch')) {
    const dark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
    root.dataset.theme = dark ? 'light' : 'dark';
    try { localStorage.setItem('theme', root.dataset.theme); } catch { /* It holds for this page alone. */ }
  }
  for (const open of document.querySelectorAll('details.drop[open]')) {
    if (!open.contains(target)) open.removeAttribute('open');
  }
});

/** @param {string} selector */
const all = (selector) => /** @type {HTMLElement[]} */ ([...document.querySelectorAll(selector)]);
let lastKey = '';

/** Does what a single key stands for, if anything. @param {string} key */
function press(key) {
  const [before, rows] = [lastKey, all('main tbody td:first-child a')];
  const at = rows.findIndex((row) => row === document.activeElement);
  lastKey = key;
  if (before === 'g' && PLACES[key]) all(`#nav > a[href$="/${PLACES[key]}"]`)[0].click();
  else if (key === '/') /** @type {HTMLInputElement} */ (all('[aria-keyshortcuts="/"]')[0])?.select();
  else if (key === '?') all('#keys')[0].togglePopover();
  else if (key === 'j' || key === 'k') rows[at + (key === 'j' ? 1 : -1)]?.focus();
  else return false;
  return true;
}

// One of the two is uploaded: the one that was chosen last.
document.addEventListener('change', ({ target }) => {
  const choices = /** @type {HTMLInputElement[]} */ (all('.drop-here'));
  if (choices.some((choice) => choice === target)) choices.filter((choice) => choice !== target).forEach((other) => { other.value = ''; });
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
