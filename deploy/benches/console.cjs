// Measures the web console in a browser. console.py starts the cluster and passes its details on standard input.
'use strict';

const { readFileSync } = require('node:fs');
const { setTimeout: pause } = require('node:timers/promises');
const { open } = require('../../chaos-tests/clients/browser.cjs');

const { nodes, admin, execution, instance } = JSON.parse(readFileSync(0, 'utf8'));
const at = (path, node = 0) => `${nodes[node].rest}/console/tenants/default_tenant${path}`;
const part = (values, share) => values.sort((a, b) => a - b)[Math.floor((values.length - 1) * share)];

async function timed(work) {
  const began = Date.now();
  await work();
  return Date.now() - began;
}

async function main() {
  const { browser, page, shows } = await open();
  const headers = { Authorization: `Basic ${btoa(`${admin.username}:${admin.password}`)}`, Tenant: 'default_tenant' };
  const call = (method, path, data) => page.request.fetch(`${nodes[0].rest}/api/v3.1${path}`, { method, data, headers, failOnStatusCode: true });
  // This polls every 5 ms, because Playwright's own polling is too coarse for these measurements.
  const seen = (text) => page.evaluate((wanted) => new Promise((resolve) => {
    const look = () => (document.body.textContent.includes(wanted) ? resolve() : setTimeout(look, 5));
    look();
  }), text);
  async function logIn(node) {
    await page.goto(at('/deployments', node));
    await page.fill('#username', admin.username);
    await page.fill('#password', admin.password);
    await page.click('button.main');
    await shows('.bar', admin.username);
  }
  async function opening(what, path) {
    const times = [];
    while (times.length < 5) {
      await page.goto('about:blank');
      times.push(await timed(() => page.goto(at(path))));
    }
    console.log(`${what}: ${part(times, 0.5)} ms`);
  }

  await logIn(0);
  const tools = await page.context().newCDPSession(page);
  async function slow(rate, latency, bytes) {
    await tools.send('Emulation.setCPUThrottlingRate', { rate });
    await tools.send('Network.emulateNetworkConditions', { offline: false, latency, downloadThroughput: bytes, uploadThroughput: bytes });
  }
  await tools.send('Network.enable');
  await tools.send('Network.setCacheDisabled', { cacheDisabled: true });
  await opening('first page load with an empty cache', '');
  const sizes = await page.evaluate(() => performance.getEntries().flatMap((entry) => entry.transferSize ?? []));
  console.log(`  ${Math.round(sizes.reduce((a, b) => a + b) / 1000)} kB in ${sizes.length} requests`);
  await slow(4, 40, 2.5e6);
  await opening('  with 20 Mbit/s, 40 ms latency and a 4x slower CPU', '');
  await slow(1, 0, -1);
  await tools.send('Network.setCacheDisabled', { cacheDisabled: false });

  await page.goto(at(`/deployments/small?instance=${instance}`));
  const ages = [];
  while (ages.length < 50) {
    const mark = `change-${ages.length}-`;
    await pause(500 + ages.length * 7);
    await call('PATCH', `/node-instances/${instance}?force=true`, { version: 1, runtime_properties: { mark } });
    ages.push(await timed(() => seen(mark)));
  }
  console.log(`time from commit to screen: median ${part(ages, 0.5)} ms, slowest of 50 ${part(ages, 1)} ms`);

  await opening('execution with 10,000 operations', `/executions/${execution}`);
  await opening('end of a log with 1,000,000 lines', '/deployments/large?show=log');
  const [middle] = (await (await call('GET', `/events?execution_id=${execution}&_offset=500000&_size=1`)).json()).items;
  await opening('middle of that log, selected by timestamp', `/deployments/large?show=log&until=${middle.reported_timestamp.slice(0, 19)}`);
  await opening('deployment with 10,000 instances', '/deployments/large');
  await page.evaluate(() => {
    const note = (time) => window.painted.push(time) && requestAnimationFrame(note);
    window.painted = [];
    requestAnimationFrame(note);
  });
  await call('POST', '/executions', { deployment_id: 'large', workflow_id: 'uninstall' });
  await shows('.say', 'Not installed');
  const frames = await page.evaluate(() => window.painted.slice(1).map((time, before) => Math.round(time - window.painted[before])));
  console.log(`  frame time during uninstall: p95 ${part(frames, 0.95)} ms, maximum ${part(frames, 1)} ms`);

  for (const [node, signal] of [[2, 'SIGSTOP'], [1, 'SIGKILL']]) {
    await logIn(node);
    await pause(5000);
    const manager = Number(readFileSync(`${nodes[node].data_dir}/manager.lock`, 'utf8'));
    process.kill(manager, signal);
    console.log(`page failover after ${signal} of its node (a standby): ${await timed(() => shows('#notice', 'Connected to'))} ms`);
    if (signal === 'SIGSTOP') process.kill(manager, 'SIGCONT');
  }
  await browser.close();
}

main();
