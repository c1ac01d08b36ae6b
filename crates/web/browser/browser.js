// Chromium, and what a person does with a page.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after } from "node:test";

import axe from "axe-core";
import puppeteer from "puppeteer-core";

import { SOON, until } from "./cluster.js";

/** @typedef {import("puppeteer-core").Page} Page */

const DESK = { width: 1280, height: 900 };
const PHONE = { width: 360, height: 740 };
const LOOKS = /** @type {const} */ ([["light", DESK], ["dark", PHONE]]);

export const browser = await puppeteer.launch({
  executablePath: process.env.CHROMIUM,
  timeout: SOON,
  protocolTimeout: SOON,
  // No name resolves, as without the internet. Root has no sandbox.
  args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server", ...(process.getuid?.() ? [] : ["--no-sandbox"])],
});
after(() => browser.close());

/** A page of a new browser. Errors of its script, breaches of its policy and requests to other sites fail the test.
 * @param {import("node:test").TestContext} t */
export async function visitor(t) {
  const context = await browser.createBrowserContext();
  const page = await context.newPage();
  /** @type {string[]} */
  const faults = [];
  page.setDefaultTimeout(SOON);
  page.on("pageerror", (error) => faults.push(String(error)));
  page.on("dialog", (dialog) => faults.push("a dialog") && dialog.dismiss());
  page.on("console", (line) => line.text().includes("Content Security Policy") && faults.push(line.text()));
  page.on("request", (request) => /^(https?:\/\/127\.0\.0\.1:|data:)/.test(request.url()) || faults.push(request.url()));
  await page.setViewport(DESK);
  t.after(() => assert.deepEqual(faults, []));
  return page;
}

/** @param {Page} page @param {string} selector */
export const text = (page, selector) => page.$eval(selector, (found) => found.textContent ?? "").catch(() => "");
/** @param {Page} page @param {string} selector @param {RegExp} wanted */
export const tells = (page, selector, wanted) => until(`${selector} has ${wanted}`, async () => wanted.test(await text(page, selector)));

/** Presses Tab until the focus is on this text. @param {Page} page @param {string} wanted */
export async function tabTo(page, wanted) {
  for (let presses = 0; presses < 60; presses++) {
    await page.keyboard.press("Tab");
    if (await page.evaluate((wanted) => document.activeElement?.textContent?.startsWith(wanted), wanted)) return;
  }
  assert.fail(`Tab does not reach ${wanted}`);
}

/** @param {Page} page */
export const enter = (page) => Promise.all([page.waitForNavigation(), page.keyboard.press("Enter")]);

/** @param {Page} page @param {string} selector */
export const follow = (page, selector) => Promise.all([page.waitForNavigation(), page.click(selector)]);

/** In light at a desk and in the dark on a phone: the page fits, and axe finds nothing, also in its tables.
 * @param {Page} page @param {string} address @param {string} name */
export async function judge(page, address, name) {
  await page.goto(address);
  await page.evaluate(axe.source);
  // What axe looks at must hold still.
  await page.evaluate(() => document.getElementById("pause")?.click());
  if (await page.$("#log")) await tells(page, "#log", /./);
  for (const [scheme, viewport] of LOOKS) {
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: scheme }]);
    await page.setViewport(viewport);
    const dir = process.env.ARES_SCREENSHOTS;
    if (dir) await page.screenshot({ path: `${join(dir, `${name}-${scheme}`)}.png`, fullPage: true });
    const open = (/** @type {boolean} */ open) => page.$$eval("details", (all, open) => all.forEach((one) => (one.open = open)), open);
    await open(scheme === "dark");
    assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= viewport.width, `${name} is wider than ${viewport.width}`);
    const { violations } = /** @type {axe.AxeResults} */ (await page.evaluate("axe.run({ preload: false, resultTypes: ['violations'] })"));
    const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html.slice(0, 200)} ${nodes[0].failureSummary}`);
    assert.deepEqual(found, [], `${name}, ${scheme}`);
    await open(false);
  }
  await page.setViewport(DESK);
}
