// The dashboard says what the commands say, also when the cluster is broken.

import assert from "node:assert/strict";
import { once } from "node:events";
import { chmodSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { test } from "node:test";

import { enter, follow, judge, tells, text, visitor } from "./browser.js";
import { Cluster, until } from "./cluster.js";

/** @typedef {import("puppeteer-core").Page} Page */

/** It ends with the test's directory, whatever becomes of its agent. @param {Cluster} cluster */
const lasting = (cluster) => ["--", "sh", "-c", 'while [ -d "$0" ]; do sleep 1; done', cluster.dir];

/** @param {Page} page @param {string} selector */
const texts = (page, selector) => page.$$eval(selector, (all) => all.map((one) => one.textContent ?? ""));

/** The cells of a table, row by row. @param {Page} page @param {string} selector */
const rows = (page, selector) => page.$$eval(`${selector} tbody tr`, (all) => all.map((row) => [...row.children].map((cell) => cell.textContent ?? "")));

/** @param {Page} page @param {string} label */
const press = (page, label) => Promise.all([page.waitForNavigation(), page.locator(`.actions button::-p-text(${label})`).click()]);

/** The contents of the files that the page offers. @param {Page} page */
const downloads = (page) => page.$$eval("#results tbody a", (all) => Promise.all(all.map(async (link) => (await fetch(link.href)).text())));

/** @param {Cluster} cluster @param {string} node @param {string} state */
const untilNode = (cluster, node, state) =>
  until(`${node} is ${state}`, async () => (await cluster.json("nodes")).some((/** @type {any} */ it) => it.name === node && it.state === state));

for (const role of ["LEADER", "FOLLOWER"]) {
  test(`two of three replicas die, and a ${role.toLowerCase()} survives`, async (t) => {
    const cluster = new Cluster();
    t.after(() => cluster.end());
    await cluster.found();
    await cluster.grow();
    cluster.agent("alive", "sim:dgx1-v100");
    const doomed = cluster.agent("doomed", "sim:dgx1-v100");
    for (const node of ["alive", "doomed"]) await untilNode(cluster, node, "READY");
    const job = await cluster.ares("submit", "--name", "train", "--nodelist", "alive", ...lasting(cluster));
    await cluster.untilState(job, "RUNNING");
    doomed.kill("SIGKILL");
    await untilNode(cluster, "doomed", "SILENT");
    /** @type {{ address: string, role: string }[]} */
    const replicas = await cluster.json("cluster", "status");
    const survivor = replicas.find((it) => it.role === role)?.address ?? assert.fail("no such replica");
    const [first, second] = replicas.filter((it) => it.address !== survivor).sort((one, other) => one.role.localeCompare(other.role));
    const at = `http://${survivor}`;
    const page = await visitor(t);
    const local = await visitor(t);
    await local.goto(await cluster.open());
    await local.waitForSelector("#sentence");
    const localAt = new URL(local.url()).origin;
    const agreesOnReplicas = async (/** @type {Page} */ page) => {
      const byCommand = (await cluster.json("cluster", "status")).map((/** @type {any} */ it) => [it.address, it.role.toLowerCase()]);
      return JSON.stringify((await rows(page, "#replicas")).map((row) => row.slice(0, 2)).sort()) === JSON.stringify(byCommand.sort());
    };

    await t.test("one dead replica shows on every page", async () => {
      cluster.replicas.get(first.address)?.kill("SIGKILL");
      await page.goto(`${at}/cluster`);
      await tells(page, "#verdict", /1 of 3 voting replicas does not respond.*stops if one more fails/);
      await until("the page has the command's rows", () => agreesOnReplicas(page));
      await page.goto(`${at}/machines`);
      await tells(page, "#outage", new RegExp(`1 of 3 .*${first.address}`));
      await tells(page, "tbody", /doomedsilent/);
    });

    cluster.replicas.get(second.address)?.kill("SIGKILL");
    const killedAt = Date.now();

    await t.test("the open page begins to warn, and keeps the time of its state", async () => {
      await tells(page, "#outage", /last known state, from .* ago/);
      // A follower forgets the rest of what its leader told it after 15 s.
      await tells(page, "#outage", /from ([2-5]\d s|\d+ min).* ago/);
      const asOf = Number(await page.$eval("main", (main) => main.dataset.asOf));
      assert.ok(asOf <= killedAt + 1000 && asOf > killedAt - 60_000, `${asOf} against ${killedAt}`);
      assert.equal(await text(page, "#as-of"), await page.evaluate((ms) => new Date(ms).toLocaleTimeString([], { timeStyle: "medium" }), asOf));
    });

    for (const [way, visitor, origin] of /** @type {const} */ ([["the replica", page, at], ["ares open", local, localAt]])) {
      await t.test(`through ${way}, each page has the last known state`, async () => {
        await visitor.goto(`${origin}/cluster`);
        await tells(visitor, "#verdict", /^NO QUORUM: 2 of 3 voting replicas do not respond/);
        assert.doesNotMatch(await text(visitor, "main"), /is the leader|can tolerate/);
        await until("the page has the command's rows", () => agreesOnReplicas(visitor));
        const facts = {
          "/": /doomed is unreachable/, "/map": /unreachable/, "/queue": /train.*running/, "/queue?user=ann": /train.*running/,
          "/machines": /aliveready.*doomedsilent/, "/machines/doomed": /silent/, [`/jobs/${job}`]: /Running for/, "/usage": /Tenants now/,
          "/services": /no services/,
        };
        for (const [path, fact] of Object.entries(facts)) {
          // Well below the minute for which a client looks for a leader.
          assert.equal((await visitor.goto(origin + path, { timeout: 30_000 }))?.status(), 200, path);
          assert.match(await text(visitor, "#outage"), /last known state/, path);
          assert.match(await text(visitor, "main"), fact, path);
        }
      });
    }

    await t.test("the broken pages fit, and axe finds nothing", async () => {
      for (const [name, path] of Object.entries({ overview: "/", cluster: "/cluster", nodes: "/machines", job: `/jobs/${job}` })) {
        await judge(page, at + path, `${role.toLowerCase()}-alone-${name}`);
      }
    });
  });
}

test("jobs, services and filters", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.end());
  const at = await cluster.found();
  const agents = Object.fromEntries(["a1", "b1"].map((name) => [name, cluster.agent(name, "sim:dgx1-v100", "--label", `rack=${name[0]}`)]));
  for (const node of Object.keys(agents)) await untilNode(cluster, node, "READY");
  const page = await visitor(t);
  await page.goto(`${at}/login`);
  await page.type("[name=user]", "ann");
  await enter(page);
  const submit = (/** @type {string[]} */ ...args) => cluster.ares("submit", ...args);

  await t.test("a job that failed twice offers its last attempt's file", async () => {
    const job = await submit("--retries", "1", "--", "sh", "-c", "echo $ARES_ATTEMPT >model.pt; echo ValueError: bad; exit 1");
    await cluster.untilState(job, "FAILED");
    await page.goto(`${at}/jobs/${job}`);
    assert.deepEqual(await downloads(page), ["2\n"]);
  });

  await t.test("a failed gang offers the files of all its nodes", async () => {
    const script = 'echo $RANK >rank$RANK; touch "$0/done$RANK"; until [ -e "$0/done0" ] && [ -e "$0/done1" ]; do sleep 0.1; done; exit 1';
    const job = await submit("--nodes", "2", "--retries", "0", "--", "sh", "-c", script, cluster.dir);
    await cluster.untilState(job, "FAILED");
    await page.goto(`${at}/jobs/${job}`);
    assert.deepEqual(await texts(page, "#results tbody a"), (await cluster.ares("fetch", job, "-o", "name")).split("\n"));
    assert.deepEqual(await downloads(page), ["0\n", "1\n"]);
  });

  await t.test("an array whose tasks all run is among my jobs, and a hold shows", async () => {
    for (const shape of [["--array", "0-1"], []]) {
      const job = await submit("--name", `busy${shape.length}`, ...shape, ...lasting(cluster));
      await until("all of it runs", async () => ((it) => it.state === "RUNNING" && !it.array?.not_started)(await cluster.json("show", job)));
      await page.goto(`${at}/jobs/${job}`);
      assert.deepEqual(await texts(page, ".actions > form button"), ["Hold"]);
      await press(page, "Hold");
      assert.deepEqual(await texts(page, "h1 .badge, .actions > form button"), ["running", "held", "Release"]);
      await page.goto(at);
      assert.match(await text(page, "#mine"), new RegExp(`busy${shape.length}running held`));
      await page.goto(`${at}/jobs/${job}`);
      await press(page, "Release");
      assert.deepEqual(await texts(page, "h1 .badge"), ["running"]);
      await cluster.ares("cancel", job);
      await cluster.untilState(job, "CANCELLED");
    }
  });

  await t.test("all pages have one count of waiting jobs", async () => {
    const arrays = [await submit("--hold", "--array", "1-50", "--", "true"), await submit("--hold", "--array", "1-21", "--", "true")];
    await page.goto(at);
    await tells(page, "#sentence", /; 71 jobs are waiting/);
    await page.goto(`${at}/queue`);
    await tells(page, "main h2", /^Waiting 71$/);
    await page.goto(`${at}/queue?by=user`);
    assert.equal((await rows(page, "main"))[0][3], "71");
    await page.goto(`${at}/usage`);
    assert.deepEqual((await rows(page, "#tenants")).map((row) => row[4]), ["71"]);
    assert.match((await cluster.json("top")).sentence, /; 71 jobs are waiting/);
    await cluster.ares("cancel", ...arrays);
  });

  await t.test("my jobs and the queue expect the same start", async () => {
    const whole = ["--nodelist", "a1", "--gpus", "8", "--time-limit", "10m"];
    const jobs = [await submit(...whole, ...lasting(cluster)), await submit(...whole, "--", "true")];
    for (const [path, selector] of [["/queue", "main"], ["/", "#mine"]]) {
      await page.goto(at + path);
      await tells(page, selector, /starts within 1[01] min/);
    }
    await cluster.ares("cancel", ...jobs);
  });

  await t.test("each visit resubmits, and a double click does so once", async () => {
    const job = await submit("--name", "twice", "--", "true");
    await cluster.untilState(job, "SUCCEEDED");
    await page.goto(`${at}/jobs/${job}`);
    for (let visits = 0; visits < 2; visits++) {
      await page.click(".confirm summary");
      await page.$eval(".confirm[open] button", (button) => fetch(button.formAction, { method: "POST", body: new URLSearchParams(/** @type {any} */ (new FormData(button.form ?? undefined))) }));
      await follow(page, ".confirm[open] button");
      await page.goBack();
      await page.$$eval("details", (all) => all.forEach((one) => (one.open = false)));
    }
    assert.equal((await cluster.json("queue", "--all", "--name", "twice")).length, 3);
  });

  await t.test("an open page of a sweep shows a rerun", async () => {
    const sweep = await submit("--array", "0-1", "--retries", "0", "--", "sh", "-c", '[ $ARES_TASK_INDEX = 0 ] || [ "$FIXED" ]');
    await cluster.untilState(sweep, "FAILED");
    await page.goto(`${at}/jobs/${sweep}`);
    const rerun = await cluster.ares("resubmit", "--failed", sweep, "--env", "FIXED=1");
    await tells(page, "#tasks tbody", new RegExp(`${rerun}_1succeeded`));
    await tells(page, "h1 .badge", /succeeded/);
  });

  await t.test("a service that begins to fail its probe is a failure", async () => {
    const health = join(cluster.dir, "health");
    writeFileSync(health, "");
    await cluster.ares("service", "deploy", "chat", "--instances", "1", "--ready", "/health", "--", "sh", "-c", 'exec python3 -m http.server -d "$0" $PORT', cluster.dir);
    await page.goto(`${at}/services`);
    await tells(page, "tbody .badge", /ready/);
    rmSync(health);
    await tells(page, "tbody .badge.red", /failing/);
    assert.equal((await cluster.json("service", "show", "chat")).state, "FAILING");
    await page.goto(at);
    await tells(page, "#attention", /Service chat is failing/);
    await cluster.ares("service", "remove", "chat");
  });

  await t.test("a list of users and a rack select what the command does", async () => {
    for (const [user, node, gpus] of [["ada", "a1", "2"], ["bob", "b1", "3"], ["eve", "b1", "1"]]) {
      await cluster.untilState(await cluster.aresAs(user, "submit", "--nodelist", node, "--gpus", gpus, ...lasting(cluster)), "RUNNING");
    }
    await page.goto(`${at}/queue?user=ada,bob`);
    const users = (await cluster.json("queue", "--user", "ada,bob")).map((/** @type {any} */ job) => job.user);
    assert.deepEqual([(await rows(page, ".jobs")).map((row) => row[1]), users], [["ada", "bob"], ["ada", "bob"]]);
    await page.goto(`${at}/map?at=b1`);
    await tells(page, "#users tbody", /^bob338 %eve11[23] %$/);
  });

  await t.test("fifteen viewers of one page all see a change", async (t) => {
    const job = await submit("--hold", "--", "true");
    const viewers = [];
    while (viewers.length < 15) {
      viewers.push(await visitor(t));
      await viewers.at(-1)?.goto(`${at}/jobs/${job}`);
    }
    const refusals = /** @type {number[]} */ ([]);
    for (const viewer of viewers) viewer.on("response", (answer) => answer.status() >= 400 && refusals.push(answer.status()));
    await cluster.ares("cancel", job);
    await Promise.all(viewers.map((viewer) => tells(viewer, "h1 .badge", /cancelled/)));
    assert.deepEqual(refusals, []);
    await Promise.all(viewers.map((viewer) => viewer.browserContext().close()));
  });

  await t.test("a persistent job offers its files while its node is down", async () => {
    const job = await submit("--persist", "--", "sh", "-c", "echo weights >model.pt");
    await cluster.untilState(job, "SUCCEEDED");
    await until("its files have a copy", async () => (await cluster.json("show", job)).checkpoint_snapshots?.[0]?.copies >= 2);
    const [node] = (await cluster.json("show", job)).attempts[0].nodes;
    agents[node].kill("SIGKILL");
    await untilNode(cluster, node, "SILENT");
    await page.goto(`${at}/jobs/${job}`);
    await tells(page, "#results", /model\.pt/);
    assert.deepEqual(await texts(page, "#results tbody a"), (await cluster.ares("fetch", job, "-o", "name")).split("\n"));
    assert.deepEqual(await downloads(page), ["weights\n"]);
  });
});

test("signing in to a secure cluster", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.end());
  const at = (await cluster.found("--secure")).replace("http", "https");
  chmodSync(cluster.dir, 0o711);
  cluster.agent("a1", "sim:dgx1-v100", "--run-as", "nobody");
  await untilNode(cluster, "a1", "READY");
  const job = await cluster.ares("submit", "--gpus", "1", "--", "sleep", "1");
  await cluster.untilState(job, "SUCCEEDED");
  const token = await cluster.ares("token", "create", "--user", "vera", "--role", "viewer", "--expires", "1h");
  const page = await visitor(t);
  await (await page.createCDPSession()).send("Security.setIgnoreCertificateErrors", { ignore: true });
  // As through a proxy: the replica would otherwise know the browser by its account on this machine.
  await page.setExtraHTTPHeaders({ via: "1.1 proxy" });

  await t.test("a mistyped token keeps the requested page", async () => {
    await page.goto(`${at}/usage?by=user`);
    for (const typed of ["mistyped", token.slice(0, -4) + "0000", token]) {
      await page.type("[name=token]", typed);
      await enter(page);
    }
    assert.equal(page.url(), `${at}/usage?by=user`);
  });

  await t.test("a viewer gets the usage that the command gives", async () => {
    /** @type {{ rows: { user: string }[] }} */
    const report = await cluster.json("report", "usage", "--by", "user");
    assert.deepEqual(await texts(page, '[aria-label="GPU hours"] tbody th'), report.rows.map((row) => row.user));
    assert.equal(report.rows.length, 1);
  });

  await t.test("every page has the user's name and Sign out", async () => {
    for (const path of ["/", "/map", "/queue", "/machines", "/machines/a1", "/services", "/usage", "/cluster", `/jobs/${job}`, "/jobs/999"]) {
      await page.goto(at + path);
      assert.equal(await text(page, "#account"), "veraSign out", path);
    }
  });

  await t.test("a link from another site opens without a new sign-in", async (t) => {
    // Another scheme makes it another site.
    const elsewhere = createServer((_, answer) => answer.setHeader("content-type", "text/html").end(`<a href="${at}/jobs/${job}">job</a>`));
    t.after(() => elsewhere.close());
    await once(elsewhere.listen(0, "127.0.0.1"), "listening");
    await page.goto(`http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (elsewhere.address()).port}/`);
    await follow(page, "a");
    assert.match(await text(page, "h1"), new RegExp(`^Job ${job} `));
    await follow(page, "#account button");
    assert.equal(await text(page, "h1"), "Sign in");
  });
});
