// The dashboard as a person meets it: in Chromium, at a desk and on a phone, by keyboard, and without a script.

import assert from "node:assert/strict";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { browser, enter, follow, judge, tabTo, tells, text, visitor } from "./browser.js";
import { Cluster, until } from "./cluster.js";

const HOSTILE = "<img src=x onerror=alert(1)>";

test("a small cluster", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.end());
  const at = await cluster.found();
  cluster.agent("dgx", "sim:dgx1-v100");
  await cluster.scene(48, 48, 9);
  const submit = (/** @type {string[]} */ ...args) => cluster.ares("submit", "--gpu-type", "v100", "--time-limit", "10m", ...args);
  const crash = "[ $RANK = 1 ] || exec sleep 600; echo ValueError: bad shard; exit 3";
  const failed = await submit("--gpus", "2", "--ranks-per-node", "2", "--retries", "1", "--name", "prepare", "--", "sh", "-c", crash);
  await until("it has failed", async () => (await cluster.json("show", failed)).state === "FAILED");
  await cluster.load("dgx", 80, 2048);
  // It ends with the test's directory, whatever becomes of its agent.
  const script = `echo '${HOSTILE}'; while [ -d "$0" ]; do echo step $((step += 1)); sleep 1; done`;
  const runs = await submit("--gpus", "6", "--name", HOSTILE, "--", "sh", "-c", script, cluster.dir);
  await until("it runs", async () => (await cluster.json("show", runs)).state === "RUNNING");
  for (const share of ["0.25", "0.5"]) await submit("--gpus", share, "--", "sh", "-c", script, cluster.dir);
  const waits = await submit("--gpus", "4", "--name", "train", "--", "true");
  const page = await visitor(t);

  await t.test("a page keeps itself fresh, and the reader's place", async () => {
    await page.goto(at);
    await tells(page, "#sentence", /; 10 jobs are waiting, the next starts within/);
    await tabTo(page, "The map as a table");
    await page.keyboard.press("Enter");
    const held = await cluster.ares("submit", "--hold", "--", "true");
    await tells(page, "#sentence", /; 11 jobs are waiting/);
    assert.equal(await text(page, "details[open] > summary:focus"), "The map as a table");
    await cluster.ares("cancel", held);
  });

  await t.test("output arrives as it is written, and stays text", async () => {
    await page.goto(`${at}/jobs/${runs}`);
    await tells(page, "#log", /step \d+\n/);
    const lines = (await text(page, "#log")).split("\n");
    assert.equal(lines[0], HOSTILE);
    await tells(page, "#log", new RegExp(`step ${lines.length + 3}\n`));
    assert.ok((await text(page, "h1")).includes(HOSTILE));
    assert.equal(await page.$("main img"), null);
  });

  await t.test("a running job has a plot for each GPU, and an elapsed time", async () => {
    await page.goto(`${at}/jobs/${runs}`);
    await tells(page, "#gpus", /CPU.*Mean load 80 %Peak memory 2 GiB/s);
    assert.deepEqual(await page.$$eval("path.load", (all) => all.slice(1).map((area) => area.getBBox().height)), Array(6).fill(80));
    await page.goto(`${at}/queue?node=dgx`);
    await tells(page, ".jobs", /\d+ (s|min) elapsed/);
  });

  await t.test("a failed job opens on the failing rank of its first attempt", async () => {
    await page.goto(`${at}/jobs/${failed}`);
    await tells(page, "#diagnosis", /First error attempt 1, rank 1.*ValueError: bad shard/s);
    await tells(page, "#log", /ValueError: bad shard/);
  });

  await t.test("the map shows GPU types, and a band for each share", async () => {
    await page.goto(`${at}/map`);
    assert.equal(await text(page, ".machine .name"), "dgx v100");
    assert.deepEqual(await page.$$eval(".bands rect", (all) => all.map((band) => band.getBBox().height).sort()), [250, 500]);
  });

  await t.test("the GPUs of a job light up together", async () => {
    await page.goto(`${at}/map`);
    await page.hover(`[data-job="${runs}"]`);
    assert.equal((await page.$$(".lit")).length, 6);
  });

  await t.test("a service leads to its instance, which says why it waits", async () => {
    await cluster.ares("service", "deploy", "chat", "--instances", "1..2", "--gpus", "8", "--gpu-type", "v100", "--ready", "/", "--", "echo", HOSTILE);
    await page.goto(`${at}/services`);
    await Promise.all([page.waitForNavigation(), page.click("tbody th a")]);
    await tells(page, "main", /Waiting for job \d+: /);
    assert.equal(await page.$("main img"), null);
    await Promise.all([page.waitForNavigation(), page.click("tbody th a")]);
    assert.match(await text(page, "h1"), /chat/);
  });

  writeFileSync(join(cluster.dir, "rates"), [0.1, 0.0001, 0.001, 0.01, 0.03, 1].map((rate) => `--lr ${rate} --batch 32\n`).join(""));
  const train = `import json, math, sys
rate = float(sys.argv[2])
open("report.html", "w").write("<script>alert(1)</script>")
loss = round(0.2 + (math.log10(rate) + 2.2) ** 2 / 9, 3) / (rate < 1)
print(json.dumps({"loss": loss, "steps": 200}))`;
  const sweep = await cluster.ares("submit", "--name", "tune", "--nodelist", "dgx", "--retries", "0", "--each-line", "rates", "--", "python3", "-c", train);
  await until("the sweep has ended", async () => (await cluster.json("show", sweep)).result);

  await t.test("the front page has my jobs, and keeps a failure's error when it refreshes", async () => {
    await page.goto(at);
    await follow(page, "#account a");
    await page.type("[name=user]", "ann");
    await enter(page);
    await tells(page, "#mine", /train.*needs 4.*tune.*ZeroDivisionError.*prepare.*ended.*ValueError: bad shard/s);
    const held = await cluster.ares("submit", "--hold", "--name", "later", "--", "true");
    await tells(page, "#mine", /later.*ValueError: bad shard/s);
    await cluster.ares("cancel", held);
  });

  await t.test("a sweep is sorted and plotted, and its best task's file is a download", async () => {
    await follow(page, `#mine a[href="/jobs/${sweep}"]`);
    await follow(page, `#tasks th a[href*="sort=loss"]`);
    assert.equal(await text(page, "#tasks tbody th"), `${sweep}_3`);
    assert.equal((await page.$$("#plot circle")).length, 5);
    await page.select("[name=x]", "task");
    await follow(page, "#plot button");
    assert.equal(await page.$eval("#plot svg", (plot) => plot.ariaLabel), "loss against task");
    await follow(page, "#tasks tbody th a");
    const downloadPath = join(cluster.dir, "downloads");
    const session = await browser.target().createCDPSession();
    await session.send("Browser.setDownloadBehavior", { behavior: "allow", downloadPath, browserContextId: page.browserContext().id });
    const [link, file] = [await page.$eval("#results a", (link) => link.href), join(downloadPath, "report.html")];
    // Also without the link's download attribute, the file must not become a page.
    await assert.rejects(page.goto(link), /ERR_ABORTED/);
    await until("the file is saved", () => existsSync(file) && readFileSync(file, "utf8") === "<script>alert(1)</script>");
  });

  await t.test("a sweep's failed tasks are resubmitted", async () => {
    await page.goto(`${at}/jobs/${sweep}`);
    await page.click(".confirm summary");
    await follow(page, ".confirm[open] button");
    assert.equal(page.url(), `${at}/jobs/${sweep}`);
    const [rerun] = (await cluster.json("show", "tune")).array.reruns;
    await tells(page, "#tasks tbody", new RegExp(`${rerun}_5321failed.*ZeroDivisionError`));
  });

  await t.test("each page fits, and axe finds nothing", async () => {
    const pages = {
      overview: "/", map: "/map", users: "/map?by=user", queue: "/queue", ended: "/queue?user=ann&all=true", runs: `/jobs/${runs}`,
      waits: `/jobs/${waits}`, failed: `/jobs/${failed}`, machine: "/machines/dgx", sick: "/machines/gpu-00005", usage: "/usage",
      services: "/services", service: "/services/chat", cluster: "/cluster", login: "/login", missing: "/jobs/9999",
      sweep: `/jobs/${sweep}?sort=loss`, task: `/jobs/${sweep}_3`, totals: "/queue?by=user", nodes: "/machines",
    };
    for (const [name, path] of Object.entries(pages)) await judge(page, at + path, name);
  });

  await t.test("the keyboard alone finds a job, holds it and cancels it, by the link of ares open", async () => {
    const page = await visitor(t);
    await page.goto(await cluster.open());
    await tells(page, "#sentence", /GPUs are held/);
    await page.waitForSelector("#pause:not([hidden])");
    assert.equal(await page.evaluate(() => document.cookie), "");
    await page.keyboard.type(`/${waits}`);
    await enter(page);
    assert.match(await text(page, "#verdict"), /^Waiting: needs 4 .* It starts within \d+ min\.$/);
    await tabTo(page, "Hold");
    await enter(page);
    assert.equal((await cluster.json("why", waits)).code, "HELD");
    await tabTo(page, "Cancel");
    await page.keyboard.press("Enter");
    await tabTo(page, `Cancel job ${waits}`);
    await enter(page);
    assert.equal(await text(page, "#verdict"), "It was cancelled by ann.");
  });

  await t.test("a page tells when its replica is gone", async () => {
    await cluster.ares("cancel", runs);
    await until("it has ended", async () => (await cluster.json("show", runs)).state === "CANCELLED");
    await page.bringToFront();
    await page.goto(at);
    cluster.children[0].kill("SIGKILL");
    await tells(page, "#trouble", /^Last updated at .* The replica is not responding\.$/);
  });
});

test("ten thousand machines", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.end());
  const at = await cluster.found();
  await cluster.scene(10_000, 200, 300);
  const page = await visitor(t);

  await t.test("without a click and without a script: free GPUs, a sick machine, a reason and a start", async () => {
    const page = await visitor(t);
    await page.setJavaScriptEnabled(false);
    await until("the first sentence is true", async () => {
      await page.goto(at);
      const metrics = await (await fetch(`${at}/metrics`)).text();
      const counts = (/** @type {string} */ state) => [...metrics.matchAll(new RegExp(`^ares_gpus.*state="${state}"} (\\d+)`, "gm"))];
      const [held, free] = ["held", "free"].map((state) => counts(state).reduce((sum, [, count]) => sum + +count, 0).toLocaleString("en"));
      const begin = `${held} of 80,000 GPUs are held by jobs, ${free} are free, 40 are unhealthy on 40 nodes, 8 are out of service`;
      return (await text(page, "#sentence")).startsWith(`${begin}; 1 node is unreachable; 300 jobs are waiting, the next starts within`);
    });
    assert.match(await text(page, "#attention"), /gpu-09999 is unreachable.*gpu-00005 is unhealthy: GPU 3 is QUARANTINED: Xid 48/);
    assert.match(await text(page, ".jobs tbody tr"), /within .*needs /);
    assert.ok((await page.$$eval("*", (all) => all.length)) < 8_000, "the page stays small");
  });

  await t.test("a rack leads to its GPUs", async () => {
    await page.bringToFront();
    await page.goto(`${at}/map`);
    await Promise.all([page.waitForNavigation(), page.click(".tiles a:nth-child(2)")]);
    assert.equal(await text(page, "h1"), "Map of rack-2");
    assert.equal((await page.$$(".racks .cell")).length, 32 * 8);
  });

  await t.test("each page fits, and axe finds nothing", async () => {
    for (const [name, path] of Object.entries({ overview: "/", map: "/map", queue: "/queue" })) await judge(page, at + path, `large-${name}`);
  });
});
