// Drives the system's Chromium with Playwright. When run as a program, it reads lines of JSON ([code, values]), runs each
// piece of code on the same page, and prints the result as a line of JSON.
'use strict';

const { execSync } = require('node:child_process');
const { createInterface } = require('node:readline');
const { chromium } = require('playwright-core');

// A test leaves a page before the optimization of its scripts pays off, and no page uses WebGL.
const LOW_CPU_ARGUMENTS = ['--js-flags=--max-optimized-bytecode-size=0', '--disable-software-rasterizer'];

async function open(extraArguments = []) {
  const browser = await chromium.launch({
    executablePath: process.env.CONCLAVE_CHROMIUM ?? execSync('command -v chromium').toString().trim(),
    chromiumSandbox: process.getuid() !== 0,
    args: ['--disable-gpu', '--disable-quic', '--ignore-certificate-errors', ...extraArguments],
  });
  const page = await browser.newPage({ viewport: { width: 1280, height: 760 }, ignoreHTTPSErrors: true });
  page.setDefaultTimeout(60_000);
  const shows = (selector, hasText) => page.locator(selector, { hasText }).filter({ visible: true }).first().waitFor();
  return { browser, page, shows };
}

/** Runs in every document. Marks the document from the moment at which it starts to load another one. */
function markNavigation() {
  window.navigation.addEventListener('navigate', ({ destination, downloadRequest }) => {
    if (!destination.sameDocument && downloadRequest === null) document.documentElement.toggleAttribute('data-navigating', true);
  });
}

/** Runs in every document. Marks the document while a form is busy, even if a live update has removed that form. */
function markSubmissions() {
  const forms = new Set();
  const observer = new window.MutationObserver(() => {
    const isBusy = [...forms].some((form) => form.hasAttribute('aria-busy'));
    document.documentElement.toggleAttribute('data-submitting', isBusy);
  });
  document.addEventListener('submit', ({ target }) => {
    forms.add(target);
    observer.observe(target, { attributeFilter: ['aria-busy'] });
  }, { capture: true });
}

/**
 * Waits until no form is being submitted and no navigation is pending.
 * A live update can show the result of a form before the form's response arrives and replaces the document.
 */
async function settle(page) {
  await page.locator('html:not([data-navigating], [data-submitting])').waitFor({ state: 'attached' });
  await page.waitForLoadState();
}

async function serve() {
  const { browser, page, shows } = await open(LOW_CPU_ARGUMENTS);
  await page.addInitScript(markNavigation);
  await page.addInitScript(markSubmissions);
  const complaints = [];
  page.on('pageerror', (error) => complaints.push(`${error}`));
  page.on('console', (line) => {
    // Failed requests are expected: the tests submit invalid forms and kill nodes.
    if (line.type() === 'error' && !line.text().startsWith('Failed to load resource')) complaints.push(line.text());
  });
  for await (const line of createInterface({ input: process.stdin })) {
    const [code, values] = JSON.parse(line);
    const run = serve.constructor('{ page, shows, complaints }', 'a', 'b', code);
    const answer = await settle(page).then(() => run({ page, shows, complaints }, ...values)).then(
      (value) => ({ value }),
      async (error) => ({ error: `${error}\n${page.url()}\n${await page.innerText('body')}\n${complaints}` }),
    );
    console.log(JSON.stringify(answer));
  }
  await browser.close();
}

module.exports = { open };
if (require.main === module) serve();
