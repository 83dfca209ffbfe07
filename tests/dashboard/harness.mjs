// Starts servers and a browser. FERRITE is the binary, and NODE_PATH provides playwright-core.

import { execFile, execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const { chromium } = createRequire(import.meta.url)('playwright-core');
const { FERRITE } = process.env;
/** Generous, because the machine may be busy. */
const DEADLINE_MS = 120_000;
const FREE_PORTS = ['--addr', '--pd-addr', '--status-addr'].flatMap(flag => [flag, '127.0.0.1:0']);

/** Polls until `check` returns something truthy, and returns it. */
export async function until(what, check) {
  for (const deadline = Date.now() + DEADLINE_MS; Date.now() < deadline; await sleep(250)) {
    const found = await check();
    if (found) return found;
  }
  throw new Error(`timed out waiting for ${what}`);
}

export function launchBrowser() {
  const executablePath = process.env.CHROMIUM ?? execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim();
  return chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic'] });
}

/** Opens a tab whose `problems` are script errors and violations of the content security policy. */
export async function openTab(browser, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1360, height: 900 }, ...options });
  const problems = [];
  page.setDefaultTimeout(DEADLINE_MS);
  page.on('pageerror', error => problems.push(error.message));
  page.on('console', message => /Content Security Policy|Trusted/.test(message.text()) && problems.push(message.text()));
  const card = name => page.getByRole('region', { name, exact: true });
  return {
    page,
    problems,
    card,
    go: name => page.getByRole('link', { name, exact: true }).click(),
    /** Waits for a row or paragraph of a card that has all these texts. */
    async find(name, ...texts) {
      const line = texts.reduce((lines, hasText) => lines.filter({ hasText }), card(name).locator('tbody tr, p, h2')).first();
      await line.waitFor().catch(async () => {
        throw new Error(`${name} does not show ${texts}:\n${await page.locator('main').innerText()}`);
      });
      return line;
    },
  };
}

export class Cluster {
  dir = mkdtempSync(join(tmpdir(), 'ferrite-dashboard-'));
  nodes = [];
  /** Flags of every server and client. */
  flags = [];
  #children = [];
  #env;

  /** `timings` is 'short' for tests that would otherwise spend their time waiting for the servers' timers. */
  constructor({ timings = 'default' } = {}) {
    this.#env = { ...process.env, FERRITE_TEST_TIMINGS: timings };
  }

  get pds() {
    return this.nodes.flatMap(node => node.pd ?? []).join();
  }

  /** Starts a process that joins the earlier ones. `wrap` returns a command prefix, given the data directory. */
  async start(name, { role = 'all', flags = [], config = '', wrap = () => [] } = {}) {
    const dir = join(this.dir, name);
    mkdirSync(dir);
    writeFileSync(`${dir}.toml`, config);
    const line = [...wrap(dir), FERRITE, 'server', '--role', role, '--name', name, '--data-dir', dir, '--config', `${dir}.toml`];
    line.push('--log-format', 'json', ...FREE_PORTS, ...this.flags, ...flags, ...(this.pds ? ['--join', this.pds] : []));
    const [child, log] = [this.#spawn(line), []];
    createInterface(child.stderr).on('line', text => log.push(/^{.*}$/.test(text) ? JSON.parse(text).fields : { message: text }));
    const logged = message => log.findLast(fields => fields.message === message);
    await until(`${name} to start`, () => logged('store started') ?? child.exitCode !== null);
    if (child.exitCode !== null) throw new Error(`${name} did not start: ${JSON.stringify(log)}`);
    const { address, store_id: id } = logged('store started');
    const node = {
      name,
      dir,
      child,
      log,
      logged,
      id,
      address,
      url: logged('status port').url,
      pd: logged('placement driver started')?.address,
    };
    this.nodes.push(node);
    return node;
  }

  ctl(...args) {
    return new Promise(resolve => {
      execFile(FERRITE, this.#ctlArgs(args), (error, stdout, stderr) => resolve({ code: error?.code ?? 0, stdout, stderr }));
    });
  }

  /** Starts `ferrite ctl txn`, and collects what it prints in `output`. */
  session() {
    const child = Object.assign(this.#spawn([FERRITE, ...this.#ctlArgs(['txn'])]), { output: '' });
    for (const stream of [child.stdout, child.stderr])
      stream.on('data', text => (child.output = (child.output + text).slice(-4096)));
    // The session ends with its first error.
    child.stdin.on('error', () => {});
    return child;
  }

  /** Starts `ferrite ctl watch`. */
  watch(...args) {
    return this.#spawn([FERRITE, ...this.#ctlArgs(['watch', ...args])]);
  }

  /** Starts `ferrite agent`. The TOML text `config` continues its section `[agent]`. */
  agent(name, config) {
    const file = join(this.dir, `${name}.toml`);
    writeFileSync(file, `[agent]\nname = "${name}"\npd-addr = ${JSON.stringify(this.pds.split(','))}\n${config}`);
    const child = this.#spawn([FERRITE, 'agent', '--config', file]);
    child.stderr.resume();
    return child;
  }

  /** Runs a transaction script up to 20 times a second, until the returned function is called. */
  repeat(script) {
    let child = this.session();
    const timer = setInterval(() => {
      if (child.exitCode !== null) child = this.session();
      if (!child.stdin.writableNeedDrain) child.stdin.write(script);
    }, 50);
    return () => {
      clearInterval(timer);
      child.kill();
    };
  }

  async stop() {
    await Promise.all(this.#children.filter(child => child.kill('SIGKILL')).map(child => once(child, 'exit')));
    rmSync(this.dir, { recursive: true, maxRetries: 10 });
  }

  #ctlArgs(args) {
    return ['ctl', ...(this.pds ? ['--pd-addr', this.pds] : []), '--timeout', '120s', ...this.flags, ...args];
  }

  #spawn([program, ...args]) {
    this.#children.push(spawn(program, args, { env: this.#env }));
    return this.#children.at(-1);
  }
}
