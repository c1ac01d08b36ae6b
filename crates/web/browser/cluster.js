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

  /** @param {string[]} flags */
  async found(...flags) {
    const [dir, any] = [join(this.dir, "replica"), "127.0.0.1:0"];
    this.start(ARES, "server", "--bootstrap", "--dir", dir, "--listen", any, "--peer-listen", any, ...flags);
    await until("the replica is up", () => existsSync(join(dir, "env")));
    for (const [, name, value] of readFileSync(join(dir, "env"), "utf8").matchAll(/^export (\w+)=(.*)$/gm)) this.env[name] = value;
    return `http://${this.env.ARES_SERVER}`;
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

  /** @param {string} name @param {string} gpus */
  agent(name, gpus) {
    const flags = ["--name", name, "--gpus", gpus, "--allow-root-jobs", "--containers", "off"];
    this.start(ARES, "agent", "--dir", join(this.dir, name), ...flags);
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

  /** @param {string[]} args */
  json = async (...args) => JSON.parse(await this.ares("-o", "json", ...args));

  async end() {
    const alive = this.children.filter((child) => child.exitCode === null && child.signalCode === null);
    await Promise.all(alive.map((child) => child.kill("SIGKILL") && once(child, "exit")));
    rmSync(this.dir, { recursive: true, force: true, maxRetries: 5 });
  }
}
