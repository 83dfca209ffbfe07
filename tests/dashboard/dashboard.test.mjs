// Causes faults in real clusters, and finds them in the browser, the logs and `ferrite ctl status`.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { statfsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { after, afterEach, before, describe, it } from 'node:test';

import { Cluster, launchBrowser, openTab, until } from './harness.mjs';

const MARKUP = '<img/src>';
const MIB = 1 << 20;

/** Reports how long a fault took to appear. A busy machine may miss the goal, so that does not fail the test. */
async function timed(test, name, appeared) {
  const start = Date.now();
  const found = await appeared;
  const seconds = (Date.now() - start) / 1000;
  test.diagnostic(`goal ${name}_seconds: ${seconds.toFixed(2)} (wanted <= 30): ${seconds <= 30 ? 'met' : 'missed'}`);
  return found;
}

/** Adds a store, and takes its disk below the reserve. */
async function addFullStore(test, cluster) {
  const wrap = dir => ['unshare', '-rm', 'sh', '-c', 'mount -t tmpfs -o size=1g tmpfs "$0" && exec "$@"', dir];
  const free = dir => statfsSync(dir).bavail * statfsSync(dir).bsize;
  const reserving = bytes => ({ role: 'store', config: `server.disk-reserve = "${bytes}B"` });
  if (spawnSync('unshare', [...wrap(cluster.dir).slice(1), 'true']).status !== 0) {
    test.diagnostic('cannot mount a tmpfs: using a reserve above the free space instead of filling a disk');
    return cluster.start('full', reserving(2 * free(cluster.dir)));
  }
  const node = await cluster.start('full', { ...reserving(900 * MIB), wrap });
  const disk = `/proc/${node.child.pid}/root${node.dir}`;
  writeFileSync(join(disk, 'ballast'), Buffer.alloc(free(disk) - 890 * MIB));
  return node;
}

// Keeps the default timings, because it measures how soon the page shows a fault.
describe('three nodes', () => {
  const cluster = new Cluster();
  let browser, tab;

  before(async () => {
    const splits = JSON.stringify(Array.from({ length: 26 }, (_, index) => `key${10 + index}`));
    const config = `pd.split-txn-keys = ${splits}\nlog.slow-threshold = "200ms"`;
    for (const zone of ['a', 'b', MARKUP])
      await cluster.start(`db-${cluster.nodes.length + 1}`, { config, flags: ['--labels', `zone=${zone}`] });
    browser = await launchBrowser();
    tab = await openTab(browser);
    await tab.page.goto(cluster.nodes[1].url);
  });
  afterEach(async () => assert.deepEqual([tab.problems, await tab.page.locator('main img').count()], [[], 0]));
  after(() => Promise.all([browser?.close(), cluster.stop()]));

  it('are healthy once the regions are replicated', async () => {
    await until('three replicas', async () => (await cluster.ctl('placement', 'rule', 'check', '--strict')).code === 0);
    await until('a healthy status', async () => {
      const { code, stdout } = await cluster.ctl('status');
      return code === 0 && /healthy\nstores +3 of 3 up\nmembers +3 of 3 up/.test(stdout);
    });
    await tab.find('Health', 'The cluster is healthy');
    await tab.go('Nodes');
    await tab.find('Stores', cluster.nodes[2].address, `zone=${MARKUP}`);
    await tab.find('Zones', MARKUP, 'would survive its loss');
  });

  it('show a hot key, its Raft group and its load', async test => {
    test.after(cluster.repeat(`begin\nput hot${MARKUP} 1\ncommit\nbegin\n${'scan hot hou\n'.repeat(200)}rollback\n`));
    await tab.go('Heat map');
    const hot = await timed(test, 'hot_key', tab.find('Hot keys', `hot${MARKUP}`));
    await tab.page.getByRole('img', { name: 'Heat map' }).waitFor();
    await hot.getByRole('link').click();
    await tab.find('Replicas', /leaderup\d/);
    await tab.go('Overview');
    await tab.page.getByText(/^Reads per second[\d.k]+p99 \d/).waitFor();
  });

  it('chart each node', async () => {
    const { id, address } = cluster.nodes[2];
    const line = name => tab.card(name).locator('path[d*="L"]').first().waitFor({ state: 'attached' });
    await tab.go('Nodes');
    await tab.card('Leaders').getByText(`store ${id}`, { exact: true }).waitFor();
    await tab.go(address);
    await Promise.all(['CPU', 'Memory', 'Open files', 'Regions'].map(line));
    await tab.find('Latest events', 'started with version');
  });

  it('list regions by page and by key', async () => {
    await tab.go('Regions');
    await tab.go('Next page');
    await tab.find('Regions in key order', 'key35', 'unbounded');
    await tab.page.getByLabel('Search by').selectOption('txn');
    await tab.page.getByLabel('Key or ID').fill('key\\x320');
    await tab.page.getByRole('button', { name: 'Find' }).click();
    await tab.page.locator('tbody tr:first-child', { hasText: 'key20key21' }).waitFor();
  });

  it('put the one dead store among a hundred first', async test => {
    const overview = await (await fetch(`${cluster.nodes[0].url}dashboard/api/overview`)).json();
    const stores = Array.from({ length: 100 }, (_, id) => ({ ...overview.stores[0], id, address: `s${id}:1`, is_up: id !== 77 }));
    await tab.page.route('**/api/overview*', route => route.fulfill({ json: { ...overview, stores } }));
    test.after(() => tab.page.unrouteAll({ behavior: 'wait' }));
    await tab.go('Nodes');
    await tab.page.locator('tbody tr:first-child', { hasText: 's77:1down' }).waitFor();
    await tab.page.getByLabel('Filter stores').fill('s4');
    await tab.page.getByRole('button', { name: 'Filter' }).click();
    await tab.page.getByText('11 of 100').waitFor();
  });

  it('show a role other than primary in the header', async test => {
    const overview = await (await fetch(`${cluster.nodes[0].url}dashboard/api/overview`)).json();
    assert.equal(overview.role, 'primary');
    await tab.page.locator('#role').waitFor({ state: 'hidden' });
    await tab.page.route('**/api/overview*', route => route.fulfill({ json: { ...overview, role: 'standby' } }));
    test.after(() => tab.page.unrouteAll({ behavior: 'wait' }));
    await tab.page.locator('#role', { hasText: 'standby' }).waitFor();
  });

  it('say that keyspaces require API V2', async () => {
    await tab.go('Keyspaces');
    await tab.find('Keyspaces', 'Keyspaces require API V2');
    await tab.find('Grants for prefixes', 'No prefix has been granted');
  });

  it('draw flame graphs of another node', async test => {
    test.after(cluster.repeat(`begin\nput large ${'x'.repeat(100_000)}\ncommit\n`));
    for (const name of ['CPU', 'Heap']) {
      // Sampling may miss the load.
      await until(`a ${name} profile`, async () => {
        await tab.go('Nodes');
        await (await tab.find('Stores', cluster.nodes[2].address)).getByRole('link', { name }).click();
        await tab.page.getByText(/Click a frame|Nothing was sampled/).waitFor();
        return tab.page.locator('.flame button', { hasText: /(raftstore|engine|kv_server)::/ }).count();
      });
    }
    const [{ url }] = cluster.nodes;
    const response = await fetch(`${url}dashboard/profile?kind=cpu&seconds=1&node=${new URL(url).host}`);
    assert.match(await response.text(), /is not a store or PD member/);
  });

  it('show a lock wait, its slow request and a deadlock', async () => {
    // Locks in memory are lost if a leader moves, so the attempt is repeated with new keys until the page has shown both.
    let attempt = 0;
    await tab.go('Locks');
    await until('a lock wait and a deadlock', async () => {
      const keys = [`left${++attempt}`, `right${attempt}`];
      const sessions = keys.map(() => cluster.session());
      const appears = name =>
        tab
          .card(name)
          .getByText(keys[1])
          .first()
          .waitFor({ timeout: 20_000 })
          .then(
            () => true,
            () => false,
          );
      sessions.forEach((session, index) =>
        session.stdin.write(`begin pessimistic\nput ${keys[index]} held\nget ${keys[index]}\n`),
      );
      await until('both locks', () => sessions.every(session => session.output.includes('held')));
      sessions[0].stdin.end(`lock ${keys[1]}\n`);
      const hasWaited = await appears('Lock waits');
      await until(
        'a slow request',
        () => !hasWaited || cluster.nodes.some(node => node.log.some(line => line.stages?.includes('lock_wait='))),
      );
      sessions[1].stdin.end(`lock ${keys[0]}\n`);
      return hasWaited && appears('Recent deadlocks');
    });
    await tab.go('Slow requests');
    await tab.find('Latest slow requests', 'kv_pessimistic_lock', 'lock_wait');
    assert.doesNotMatch(JSON.stringify(cluster.nodes.map(node => node.log)), /right\d/);
  });

  it('list a feed with its lag while it runs', async () => {
    await tab.go('Feeds');
    const watch = cluster.watch('--txn', '--prefix', 'watched', '--name', MARKUP);
    await tab.find('Change feeds', MARKUP, /live\s*\d\.\d s/, 'transactional');
    watch.kill();
    await tab.find('Change feeds', 'No client is watching');
  });

  it('change the log level at run time', async () => {
    const [node] = cluster.nodes;
    const set = async body => (await fetch(`${node.url}log-level`, { method: 'PUT', body })).status;
    assert.deepEqual([await set('error'), await set('lowd'), await set('')], [200, 400, 400]);
    assert.equal(await (await fetch(`${node.url}log-level`)).text(), 'error\n');
    await set('info');
    await until('the log line', () => node.logged('changed the log level')?.old === 'error');
    assert.ok(!node.log.some(line => line.new === 'error'), 'the filter did not suppress a warning');
  });

  it('show a full disk', async test => {
    const node = await addFullStore(test, cluster);
    await tab.page.goto(node.url);
    await timed(test, 'full_disk', tab.find('Health', 'critical', `Disk full: store ${node.id} (${node.address})`));
  });

  it('show and explain the death of a store and the PD leader', async test => {
    const members = cluster.nodes.filter(node => node.pd);
    const report = async node => (await fetch(`${node.url}status`)).json();
    const leader = await until('a PD leader', async () => (await report(members[0])).pd.leader);
    const victim = members.find(node => node.name === leader);
    const survivors = members.filter(node => node !== victim);
    victim.child.kill('SIGKILL');
    await timed(test, 'dead_store', tab.find('Health', 'Store down', victim.address));
    await tab.find('Health', 'PD member down', victim.name);
    await tab.go('Nodes');
    await tab.find('Stores', victim.address, /downsince \d\d:\d\d:\d\d/);
    await tab.go('Events');
    await tab.find('Latest events', 'warning', `Store down: store ${victim.id} `);
    await tab.go('Overview');
    await until('/status to agree', async () => JSON.stringify((await report(survivors[0])).health).includes(victim.address));
    await until('ctl to agree', async () => {
      const { code, stdout } = await cluster.ctl('status', '--json');
      return code === 1 && JSON.parse(stdout).reasons.some(reason => reason.code === 'store_down');
    });
    for (const message of [
      'no PD leader is reachable: requesting pre-votes',
      'started a PD election',
      'became the PD leader',
      'store is down: it has stopped sending heartbeats',
    ]) {
      await until(message, () => survivors.some(node => node.logged(message)));
    }

    survivors[0].child.kill('SIGKILL');
    await tab.find('Health', 'PD has no leader');
    survivors[1].child.kill('SIGKILL');
    await tab.page.getByRole('alert').getByText('No PD member is available').waitFor();
    assert.equal((await cluster.ctl('status')).code, 2);
  });
});

describe('a cluster with TLS', () => {
  const cluster = new Cluster({ timings: 'short' });
  const file = name => join(cluster.dir, 'tls', name);
  let browser;

  async function openAs(name, node, hash = '') {
    const clientCertificates = name
      ? [{ origin: new URL(node.url).origin, certPath: file(`${name}.pem`), keyPath: file(`${name}.key`) }]
      : [];
    const tab = await openTab(browser, { ignoreHTTPSErrors: true, clientCertificates });
    await tab.page.goto(node.url + hash);
    return tab;
  }

  const adminStatuses = tab =>
    tab.page.evaluate(async node => {
      const requests = [
        fetch('log-level', { method: 'PUT', body: 'info' }),
        fetch(`dashboard/profile?kind=heap&seconds=1&node=${node}`),
      ];
      return (await Promise.all(requests)).map(response => response.status);
    }, cluster.nodes[1].address);

  before(async () => {
    await cluster.ctl('security', 'certificates', '--dir', file(''), '--days', '7', 'node', 'admin', 'viewer');
    cluster.flags = ['--ca-path', file('ca.pem'), '--cert-path', file('node.pem'), '--key-path', file('node.key')];
    const config = `
      pd.split-keys = ["secret"]
      log = { slow-threshold = "1us", redact-keys = false }
      [security]
      open-access = true
      peer-allowed-cn = ["node"]
      admin-allowed-cn = ["admin"]`;
    const masterKey = 'encryption.master-key = { type = "command", command = ["printf", "%064d", "7"] }';
    await cluster.start('strict', { config: `${config}\n${masterKey}` });
    const plain = 'encryption.data-encryption-method = "plaintext"';
    await cluster.start('open', { role: 'store', config: `${config}\nstatus-client-cert = false\n${plain}` });
    browser = await launchBrowser();
  });
  after(() => Promise.all([browser?.close(), cluster.stop()]));

  it('collects from every node, and warns about certificates', async () => {
    const tab = await openAs('admin', cluster.nodes[0]);
    await tab.find('Health', 'Certificate expires soon', ...cluster.nodes.map(node => node.address));
    await until('ctl to agree', async () => /Certificate expires soon/.test((await cluster.ctl('status')).stdout));
    assert.deepEqual(await adminStatuses(tab), [200, 200]);
  });

  it('shows which nodes are encrypted', async () => {
    const tab = await openAs('viewer', cluster.nodes[0], '#nodes');
    const [row] = (await cluster.ctl('--json', 'security', 'encryption', '--node', cluster.nodes[0].address)).stdout.split('\n');
    const { node, master_key: masterKey } = JSON.parse(row);
    await tab.find('Encryption at rest', node, masterKey);
    await tab.find('Encryption at rest', cluster.nodes[1].address, 'none', 'plain text');
    await until('a warning', async () => /Writes plain text/.test((await cluster.ctl('status')).stdout));
    assert.deepEqual(tab.problems, []);
  });

  it('lets other certificates read, but not profile or change anything', async () => {
    const tab = await openAs('viewer', cluster.nodes[0], '#slow');
    assert.equal((await cluster.ctl('put', '--raw', 'secret', '1')).code, 0);
    await tab.find('Latest slow requests', 'raw_put', 'secret');
    assert.deepEqual(await adminStatuses(tab), [403, 403]);
  });

  it('hides keys from callers without a certificate', async () => {
    const tab = await openAs(null, cluster.nodes[1], '#slow');
    assert.equal((await cluster.ctl('put', '--raw', 'secret', '1')).code, 0);
    await tab.find('Latest slow requests', 'raw_put', '(hidden)');
    await tab.go('Regions');
    await tab.find('Regions in key order', '(hidden)');
    assert.doesNotMatch(await tab.page.content(), /secret/);
    assert.deepEqual(await adminStatuses(tab), [403, 403]);
  });
});

describe('a cluster with keyspaces', () => {
  const cluster = new Cluster({ timings: 'short' });
  const must = async line => {
    const { code, stdout, stderr } = await cluster.ctl(...line.split(' '));
    assert.equal(code, 0, stderr);
    return stdout;
  };
  let browser, tab;

  before(async () => {
    const config = 'log = { slow-threshold = "1us", redact-keys = false }';
    const { url } = await cluster.start('db', { config, flags: ['--api-version', 'v2'] });
    await must('keyspace create shop');
    browser = await launchBrowser();
    tab = await openTab(browser);
    await tab.page.goto(url);
  });
  afterEach(async () => assert.deepEqual([tab.problems, await tab.page.locator('main img').count()], [[], 0]));
  after(() => Promise.all([browser?.close(), cluster.stop()]));

  it('shows a key as its keyspace and its text', async () => {
    // An invalid byte, and a character that would reverse the rest of the line.
    const text = `Zoë${MARKUP}\\xff\\xe2\\x80\\xae\\n`;
    await must(`put --raw --escaped --keyspace shop ${text} 1`);
    await tab.go('Slow requests');
    await tab.find('Latest slow requests', 'raw_put', `shop (raw) ${text}`);
  });

  it('tells how to restore a keyspace', async () => {
    await must('put --keyspace shop order paid');
    await must('backup schedule create nightly --to far --every 1d --continuous');
    await tab.go('Backups');
    await tab.find('Schedules', 'nightly', 'no running agent has the destination far');
    await tab.find('Restorable times', 'shop', 'none');
    cluster.agent('agent', `[[destinations]]\nname = "far"\nurl = "${cluster.dir}/far"`);
    await tab.go('shop');
    const command = await (await tab.find('Restore shop', '--to-time')).innerText();
    await (await tab.find('Restorable times', 'shop')).locator('.timeline .log').first().waitFor();
    // A restore cannot run during a backup.
    await tab.find('Latest runs', /Backup/, 'succeeded');
    await must('del --keyspace shop order');
    await must(command.replace('ferrite ctl ', '').replace('--dry-run', '--yes'));
    assert.equal(await must('get --keyspace shop order'), 'paid');

    await tab.page.getByLabel('Time', { exact: true }).fill('2020-02-03T04:05:06');
    await tab.page.getByRole('button', { name: 'Check' }).click();
    await tab.find('Restore shop', 'Feb 3, 04:05:06 cannot be restored. The first time after it');
  });
});
