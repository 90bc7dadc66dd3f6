/** The long tests: projects of users, built with their real tools and the packed archive. `./run projects` runs them. */

import assert from "node:assert/strict";
import { copyFileSync, mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { after, before, test } from "node:test";
import pg from "pg";
import { publish } from "waljet";
import { block, filesOf, NEST_PAGE, NEXT_PAGE, NODE_PAGE, ORDERS } from "./manual.js";
import {
  freePort,
  INVOICE,
  invoices,
  newDatabase,
  OUTBOX,
  PACKAGE,
  type Program,
  required,
  run,
  scratch,
  sql,
  start,
  startNats,
  stopAll,
  TIMERS,
  until,
} from "./servers.js";
import { endHangingTests } from "./watchdog.js";

const PROJECTS = join(PACKAGE, "projects");
const ARCHIVE = join(PROJECTS, "build/waljet.tgz");
const TOOLS = { PATH: `${PROJECTS}/node_modules/.bin:${process.env.PATH}`, NEXT_TELEMETRY_DISABLED: "1" };

/** The variables that lead a worker to a database with a relay and a dispatcher. */
const service = { DATABASE_URL: "", NATS_URL: "" };

before(async () => {
  const [url, port, waljet] = [await newDatabase(INVOICE), await freePort(), required("WALJET_PROGRAM")];
  await startNats(port, `jetstream { store_dir: "${scratch}/jetstream" }`);
  Object.assign(service, { DATABASE_URL: url, NATS_URL: `nats://127.0.0.1:${port}` });
  const env = { WALJET_POSTGRES__URL: url, WALJET_NATS__URL: service.NATS_URL };
  await run(waljet, ["init"], { env });
  await run(waljet, ["init", "--consumer"], { env });
  for (const command of ["run", "dispatch"]) {
    const listen = `127.0.0.1:${await freePort()}`;
    start(waljet, [command], { env: { ...env, WALJET_ADMIN__LISTEN: listen, WALJET_DISPATCH__LISTEN: listen } });
  }
});

endHangingTests(60);
after(stopAll);

/** Writes the files into an empty folder, and returns a function that runs a command of the shell there. */
function project(folder: string, files: Record<string, string | object>) {
  rmSync(folder, { recursive: true, force: true });
  for (const [name, content] of Object.entries({ "package.json": {}, ...files })) {
    mkdirSync(dirname(join(folder, name)), { recursive: true });
    writeFileSync(join(folder, name), typeof content === "string" ? content : JSON.stringify(content));
  }
  return (command: string, variables = {}) =>
    run("sh", ["-c", command], { cwd: folder, env: { ...process.env, ...TOOLS, ...variables } });
}

/** Returns a folder that sees the packages of `projects`. */
const besideTools = (name: string) => join(PROJECTS, "build", name);

/** Whether the installed version has no CommonJS, as with Kysely 0.29. */
function isModule(name: string): boolean {
  const { type, main = "" } = JSON.parse(readFileSync(join(PROJECTS, "node_modules", name, "package.json"), "utf8"));
  return type === "module" && !main.includes("cjs");
}

const INSTALL = "npm install --prefer-offline --no-audit --no-fund --ignore-scripts";
const CHECK_TYPES = "tsc --ignoreConfig --noEmit --strict --skipLibCheck --types node";

/** Returns a command line in which `waljet dev` finds its programs and a database, and no variable of these tests. */
async function asUserOfDev(url: string, command: string): Promise<string> {
  const programs = ["WALJET_PROGRAM", "WALJET_NATS_SERVER"].map((variable) => dirname(required(variable)));
  const variables = [
    `PATH='${[...programs, TOOLS.PATH].join(":")}' DATABASE_URL='${url}' NO_COLOR=1`,
    `NATS_URL=nats://127.0.0.1:${await freePort()} WALJET_ADMIN__LISTEN=off`,
  ];
  return `env -i ${variables.join(" ")} ${command}`;
}

async function placeOrder(): Promise<string> {
  const client = new pg.Client(service.DATABASE_URL);
  await client.connect();
  return publish(client, "order.created", 42, undefined, { alone: true }).finally(() => client.end());
}

function waitFor(program: Program, what: string, condition: () => unknown): Promise<unknown> {
  const hasEnded = () => program.process.exitCode !== null;
  return until(what, async () => hasEnded() || (await condition())).finally(() =>
    assert.ok(!hasEnded(), program.output()),
  );
}

/** Runs a bundle where it finds no packages, and expects it to bill an order. */
async function expectInvoice(bundle: string): Promise<void> {
  const alone = join(scratch, bundle.replaceAll("/", "-"));
  copyFileSync(bundle, alone);
  const [worker, id] = [start(process.execPath, [alone], { env: service }), await placeOrder()];
  await waitFor(worker, "the order is billed", async () => (await invoices(service.DATABASE_URL)).includes(id));
  assert.equal(await worker.stop(), 0, worker.output());
}

test("installing conflicts with no version of a library that the project has", async () => {
  const projects = [
    ["@prisma/client@5.22.0", "drizzle-orm@0.30.10", "pg@8.7.3"],
    ["drizzle-orm@1.0.0-beta.24", "kysely@0.26.3", "knex@2.5.1", "postgres@3.4.4"],
  ];
  for (const packages of projects) {
    const shell = project(join(scratch, "versions"), {});
    await shell(`${INSTALL} --package-lock-only --save-exact ${packages.join(" ")}`);
    await shell(`${INSTALL} --package-lock-only --strict-peer-deps ${ARCHIVE}`);
  }
});

test("each way to resolve modules finds types that fit those of the database libraries", async () => {
  const drizzle = `
    import { drizzle } from "drizzle-orm/node-postgres";
    import { Worker } from "waljet";
    import { database, outbox } from "waljet/drizzle";
    import { database as ofPrisma } from "waljet/prisma";
    import { handle } from "waljet/testing";
    new Worker("billing", database(drizzle(""))).on("order.created", (_, tx) => tx.select().from(outbox));
    export const others = [ofPrisma, handle];`;
  const others = ["kysely", "knex", "postgres"].map((name) => [`${name}.ts`, block(NODE_PAGE, `"waljet/${name}"`)]);
  const files = { "drizzle.ts": drizzle, ...Object.fromEntries(others) };
  for (const [type, module, resolution] of [
    ["commonjs", "commonjs", "node"],
    ["commonjs", "node16", "node16"],
    ["module", "nodenext", "nodenext"],
    ["module", "esnext", "bundler"],
  ]) {
    // With node16, CommonJS cannot import a package that is only an ES module.
    const left = module === "node16" && isModule("kysely") ? { "kysely.ts": "" } : undefined;
    const shell = project(besideTools("types"), { ...files, ...left, "package.json": { type } });
    // TypeScript 6 has deprecated the resolution "node", which existing projects still have.
    const settings = "--ignoreDeprecations 6.0 --target es2022";
    await shell(`${CHECK_TYPES} ${settings} --module ${module} --moduleResolution ${resolution} *.ts`);
  }
});

test("the page's test passes under Jest", async () => {
  const shell = project(besideTools("jest"), { "billing.test.js": block(NODE_PAGE, "afterAll") });
  assert.match(await shell("jest --no-watchman", { DATABASE_URL: await newDatabase(OUTBOX, INVOICE) }), /1 passed/);
});

test("the integration test of the page on testing passes under Vitest, also when it follows itself", async () => {
  const [page, url] = ["../../docs/workers/testing.md", await newDatabase()];
  const files = filesOf(page);
  await sql(url, block(page, "CREATE TABLE invoice"));
  const shell = project(besideTools("vitest"), { ...files, "again.test.ts": files["billing.test.ts"] ?? "" });
  await shell(`${CHECK_TYPES} --module esnext --moduleResolution bundler *.ts`);
  assert.match(await shell(await asUserOfDev(url, block(page, "vitest run"))), /Tests +2 passed/);
});

test("esbuild and webpack bundle a worker in a project that has no optional package but pg", async (t) => {
  const folder = join(scratch, "bundles");
  const webpack = `
    import webpack from "${PROJECTS}/node_modules/webpack/lib/index.js";
    const settings = { mode: "production", target: "node", entry: "./billing.mjs", externals: ["pg-native"] };
    webpack(settings, (error, stats) => console.log(error ?? stats.toString("errors-warnings")));`;
  const worker = block("README.md", "worker.run()");
  const shell = project(folder, {
    "billing.ts": worker,
    "script.ts": worker.replace("await worker.run()", "void worker.run()"),
    "webpack.mjs": webpack,
  });
  await shell(
    `${INSTALL} ${ARCHIVE} pg@${JSON.parse(readFileSync(join(PROJECTS, "package.json"), "utf8")).dependencies.pg}`,
  );

  await t.test("esbuild, as an ES module", async () => {
    await shell(block(NODE_PAGE, "esbuild"));
    await expectInvoice(join(folder, "billing.mjs"));
  });
  await t.test("esbuild, as minified CommonJS", async () => {
    const output = await shell(
      "esbuild script.ts --bundle --minify --platform=node --outfile=a.cjs --log-level=warning",
    );
    assert.equal(output, "");
    await expectInvoice(join(folder, "a.cjs"));
  });
  await t.test("webpack", async () => {
    assert.equal(
      (await shell("esbuild billing.ts >billing.mjs && node webpack.mjs")).trim(),
      "webpack compiled successfully",
    );
    await expectInvoice(join(folder, "dist/main.js"));
  });
});

/** Builds the application of docs/workers/frameworks/nestjs.md, and returns the shell of its project. */
async function buildNest(folder: string, flags = "") {
  const compilerOptions = {
    ...{ module: "nodenext", target: "es2025", rootDir: "src", outDir: "dist", types: ["node"] },
    ...{ strict: true, skipLibCheck: true, experimentalDecorators: true, emitDecoratorMetadata: true },
  };
  const shell = project(folder, { ...filesOf(NEST_PAGE), "tsconfig.json": { compilerOptions } });
  // Nest's webpack leaves out the packages that it finds in the project's own folder.
  await shell(`ln -s ${PROJECTS}/node_modules . && nest build ${flags}`);
  return shell;
}

test("the unit tests of docs/workers/frameworks/nestjs.md pass under Jest", async () => {
  const shell = await buildNest(besideTools("nest"));
  const url = await newDatabase(OUTBOX, TIMERS, INVOICE, ORDERS);
  const NODE_OPTIONS = "--experimental-vm-modules";
  assert.match(await shell("jest --no-watchman --roots=dist", { DATABASE_URL: url, NODE_OPTIONS }), /2 passed/);
});

for (const flags of ["", "--webpack"]) {
  test(`the page's application lets its handler finish at SIGTERM, after: nest build ${flags}`, async (t) => {
    const folder = besideTools("nest");
    await buildNest(folder, flags);

    // The lock keeps the handler in its statement until the application has got the signal.
    const locker = new pg.Client(service.DATABASE_URL);
    t.after(() => locker.end());
    await locker.connect();
    await locker.query("BEGIN; LOCK invoice");
    const port = await freePort();
    const app = start(process.execPath, [join(folder, "dist/main.js")], { env: { ...service, PORT: `${port}` } });
    const id = await placeOrder();
    const waiting = "SELECT FROM pg_locks WHERE relation = 'invoice'::regclass AND NOT granted";
    await waitFor(app, "the handler waits", async () => (await sql(service.DATABASE_URL, waiting)).length);
    const stopped = app.stop();
    await locker.query("SELECT pg_sleep(0.5); COMMIT");
    await stopped;
    assert.ok((await invoices(service.DATABASE_URL)).includes(id), app.output());
    assert.match(app.output(), /billing: stopped/);
  });
}

test("the tests of docs/workers/frameworks/nextjs.md pass, and its worker bills an order", async () => {
  const folder = besideTools("next-page");
  const shell = project(folder, filesOf(NEXT_PAGE));
  await shell("esbuild *.test.ts worker.ts app/orders/route.ts --bundle --platform=node --outdir=out");
  const url = await newDatabase(OUTBOX, TIMERS, INVOICE, ORDERS);
  assert.match(await shell("node out/billing.test.js", { DATABASE_URL: url }), /pass 1\n/);
  const shop = await newDatabase(block(NEXT_PAGE, "CREATE TABLE orders"));
  assert.match(await shell(await asUserOfDev(shop, "waljet dev --quiet -- node out/integration.test.js")), /pass 1\n/);
  await expectInvoice(join(folder, "out/worker.js"));
});

for (const bundler of ["--turbopack", "--webpack"]) {
  test(`a route of Next.js publishes, after: next build ${bundler}`, async () => {
    const route = `
      import pg from "pg";
      import { publish } from "waljet";
      const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
      export const POST = async () => new Response(await publish(pool, "order.created", 42, {}, { alone: true }));`;
    const folder = besideTools("next");
    const shell = project(folder, {
      "package.json": { type: "module" },
      "app/orders/route.js": route,
      "next.config.js": `export default { outputFileTracingRoot: ${JSON.stringify(PROJECTS)} };`,
    });
    assert.doesNotMatch(await shell(`next build ${bundler}`), /warning|waljet\/dist/i);

    const [url, port] = [await newDatabase(OUTBOX), await freePort()];
    const args = [join(PROJECTS, "node_modules/.bin/next"), "start", "--hostname=127.0.0.1", `--port=${port}`];
    const server = start(process.execPath, args, { cwd: folder, env: { ...TOOLS, DATABASE_URL: url } });
    await waitFor(server, "Next.js is ready", () => server.output().includes("Ready"));
    const answer = await fetch(`http://127.0.0.1:${port}/orders`, { method: "POST" });
    assert.deepEqual(await sql(url, "SELECT id FROM outbox"), [{ id: await answer.text() }], server.output());
    await server.stop();
  });
}
