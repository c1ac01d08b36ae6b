// A cluster of real processes on the loopback, in a directory that goes with it.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

const ARES = process.env.ARES_BIN ?? "ares";
/** How long anything may take on a busy machine. */
export const SOON = 180_000;

/** @param {string} what @param {() => unknown} holds */
export async function until(what, holds) {
  for (const end = Date.now() + SOON; !(await holds()); await sleep(200)) {
    if (Date.now() > end) throw new Error(`not within ${SOON} ms: ${what}`);
  }
}

export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "ares-browser-"));
  /** @type {import("node:child_process").ChildProcess[]} */
  children = [];
  /** @type {NodeJS.ProcessEnv} */
  env = { PATH: process.env.PATH, USER: "ann", XDG_CONFIG_HOME: this.dir, XDG_CACHE_HOME: this.dir, ARES_TIMEOUT: "120" };

  /** By their addresses. @type {Map<string, import("node:child_process").ChildProcess>} */
  replicas = new Map();

  /** @param {string[]} flags */
  async found(...flags) {
    Object.assign(this.env, await this.replica("--bootstrap", ...flags));
    return `http://${this.env.ARES_SERVER}`;
  }

  /** Adds two replicas to the first. */
  async grow() {
    for (const voters of [2, 3]) {
      await this.replica("--join", String(this.env.ARES_SERVER));
      const hasJoined = async () => (await this.json("cluster", "members")).filter((/** @type {any} */ it) => it.voter).length === voters;
      await until("it votes", hasJoined);
    }
    this.env.ARES_SERVER = [...this.replicas.keys()].join();
  }

  /** Returns the variables that lead to it. @param {string[]} flags */
  async replica(...flags) {
    const dir = join(this.dir, `replica${this.replicas.size}`);
    const child = this.start(ARES, "server", "--dir", dir, "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", ...flags);
    await until("the replica is up", () => existsSync(join(dir, "env")));
    const lines = [...readFileSync(join(dir, "env"), "utf8").matchAll(/^export (\w+)=(.*)$/gm)];
    const variables = Object.fromEntries(lines.map(([, name, value]) => [name, value]));
    this.replicas.set(variables.ARES_SERVER.split(",").find((it) => !this.replicas.has(it)) ?? "", child);
    return variables;
  }

  /** @param {string} program @param {string[]} args */
  start(program, ...args) {
    const log = openSync(join(this.dir, "log"), "a");
    const child = spawn(program, args, { env: this.env, cwd: this.dir, stdio: ["ignore", "pipe", log] });
    this.children.push(child);
    return child;
  }

  /** The first line of a program that goes on. @param {string} program @param {string[]} args */
  async firstLine(program, ...args) {
    for await (const line of createInterface(this.start(program, ...args).stdout ?? process.stdin)) return line;
    throw new Error(`${program} has ended: ${readFileSync(join(this.dir, "log"), "utf8").slice(-2000)}`);
  }

  /** @param {string} name @param {string} gpus @param {string[]} more */
  agent(name, gpus, ...more) {
    const flags = ["--name", name, "--gpus", gpus, "--allow-root-jobs", "--containers", "off", ...more];
    return this.start(ARES, "agent", "--dir", join(this.dir, name), ...flags);
  }

  /** Sets the load of a simulated node's eight GPUs. @param {string} name @param {number} busy @param {number} mib */
  async load(name, busy, mib) {
    const lines = Array.from({ length: 8 }, (_, gpu) => `${JSON.stringify({ do: "load", gpu, busy, mib })}\n`);
    await once(connect(join(this.dir, name, "sim.sock")).end(lines.join("")).resume(), "close");
  }

  /** @param {number[]} counts machines, used ones, and waiting jobs */
  scene = (...counts) => this.firstLine(join(dirname(ARES), "examples/scene"), ...counts.map(String));

  open = () => this.firstLine(ARES, "open", "--no-browser");

  /** @param {string[]} args */
  async ares(...args) {
    return (await promisify(execFile)(ARES, args, { env: this.env, cwd: this.dir })).stdout.trim();
  }

  /** @param {string} user @param {string[]} args */
  async aresAs(user, ...args) {
    return (await promisify(execFile)(ARES, args, { env: { ...this.env, USER: user }, cwd: this.dir })).stdout.trim();
  }

  /** @param {string} job @param {string} state */
  untilState = (job, state) => until(`job ${job} is ${state}`, async () => (await this.json("show", job)).state === state);

  /** @param {string[]} args */
  json = async (...args) => JSON.parse(await this.ares("-o", "json", ...args));

  async end() {
    const alive = this.children.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(alive.map((child) => child.kill("SIGKILL") && once(child, "exit")));
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
