/** The programs of the README and of the manual, as they stand there. */

import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { publish } from "waljet";
import { heavyTest, test } from "./heavy.js";
import { pgLibrary } from "./libraries.js";
import { NODE_PAGE, ORDERS } from "./manual.js";
import {
  freePort,
  INVOICE,
  invoices,
  newDatabase,
  OUTBOX,
  PACKAGE,
  required,
  run,
  scratch,
  sql,
  start,
  startNats,
  TIMERS,
  tool,
  until,
} from "./servers.js";

/** Returns the page's blocks of TypeScript. */
function blocks(page: string): string[] {
  return [...readFileSync(join(PACKAGE, page), "utf8").matchAll(/^```ts\n(.*?)^```/gms)].map(([, code = ""]) => code);
}

/** Checks the types of a program, and returns the path of its JavaScript. */
async function compile(folder: string, code: string, options = { skipLibCheck: true }): Promise<string> {
  const compilerOptions = { strict: true, module: "nodenext", target: "es2026", types: ["node"], ...options };
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, "tsconfig.json"), JSON.stringify({ compilerOptions, files: ["program.ts"] }));
  writeFileSync(join(folder, "program.ts"), code);
  await tool("tsc", [], folder);
  return join(folder, "program.js");
}

const node = (program: string, url: string) => run(process.execPath, [program], { env: { DATABASE_URL: url } });

test("docs/workers/frameworks/drizzle.md leads from an empty database to an invoice", async () => {
  const [folder, url] = [join(PACKAGE, "build/drizzle"), await newDatabase()];
  const page = blocks("../../docs/workers/frameworks/drizzle.md");
  const program = await compile(folder, page.join(""));
  writeFileSync(join(folder, "schema.ts"), page[0] ?? "");
  await tool("drizzle-kit", ["push", "--dialect=postgresql", `--schema=${folder}/schema.ts`, `--url=${url}`]);
  await sql(url, TIMERS);
  assert.match(await node(program, url), /pass 1\n/);
});

test("docs/workers/frameworks/node.md leads to an invoice and a timer with pg", async () => {
  const withPg = blocks(NODE_PAGE).filter((code) => !/"waljet\/(kysely|knex|postgres)"/.test(code));
  const program = await compile(join(PACKAGE, "build/pg"), withPg.join(""));
  assert.match(await node(program, await newDatabase(OUTBOX, TIMERS, INVOICE, ORDERS)), /pass 2\n/);
});

const [WITH_PRISMA_8, ...WITH_PRISMA_7] = blocks("../../docs/workers/frameworks/prisma.md");

test("docs/workers/frameworks/prisma.md leads to an invoice with Prisma 8", async () => {
  const code = `
    import postgres from "@prisma/orm-postgres/runtime";
    import { handle, published } from "waljet/testing";
    import { contract } from "../../test/prisma8-contract.js";
    const db = postgres({ contract, url: String(process.env.DATABASE_URL) });
    ${WITH_PRISMA_8}
    await handle(worker, await published(db, () => placeOrder(42, 99)));
    await db.close();`;
  const options = { skipLibCheck: true, rootDir: PACKAGE, outDir: "out" };
  await compile(join(PACKAGE, "build/prisma8"), code, options);
  const url = await newDatabase(OUTBOX, INVOICE, ORDERS);
  await node(join(PACKAGE, "build/prisma8/out/build/prisma8/program.js"), url);
  assert.deepEqual(await sql(url, "SELECT order_id FROM invoice"), [{ order_id: "42" }]);
});

test("with the external model of docs/workers/frameworks/prisma.md, Prisma 8 leaves the outbox alone", async (t) => {
  const { createPostgresControlClient } = await import("@prisma/orm-postgres/control");
  const { defineContract, postgres18, postgresDriver } = await import("@prisma/orm-postgres/contract-builder");
  const contract = defineContract(
    { requiredCapabilities: [...postgres18, ...postgresDriver] },
    ({ field, model, type }) => {
      const fields = { id: field.column(type.Uuid()).id() };
      const Outbox = model("Outbox", { fields }).sql({ table: "outbox", control: "external" });
      return { models: { Outbox, Sale: model("Sale", { fields }).sql({ table: "sale" }) } };
    },
  );
  const prisma = createPostgresControlClient({ connection: await newDatabase(OUTBOX, TIMERS) });
  t.after(() => prisma.close());
  const emitted = { ...JSON.parse(JSON.stringify(contract)), formatVersion: 1 };
  const options = { contract: emitted, mode: "apply", migrationsDir: join(scratch, "prisma8"), invocation: {} };
  const result = await prisma.dbUpdate({ ...options, answerQuestions: async () => [] } as never);
  assert.ok(result.ok, JSON.stringify(result));
  assert.deepEqual(
    result.value.plan.operations.map(({ label }) => label),
    ['Create table "sale"'],
  );
});

/** Runs blocks of docs/workers/frameworks/prisma.md with the client that the page takes for granted. */
async function runWithPrisma(code: string[], url: string): Promise<string> {
  const client = `
    import { PrismaPg } from "@prisma/adapter-pg";
    import { PrismaClient } from "../../test/generated/client/client.js";
    const adapter = new PrismaPg({ connectionString: process.env.DATABASE_URL, allowExitOnIdle: true });
    const prisma = new PrismaClient({ adapter });\n`;
  const options = { skipLibCheck: true, rootDir: PACKAGE, outDir: "out" };
  await compile(join(PACKAGE, "build/prisma"), client + code.join(""), options);
  return node(join(PACKAGE, "build/prisma/out/build/prisma/program.js"), url);
}

test("docs/workers/frameworks/prisma.md leads to an invoice", async () => {
  const page = WITH_PRISMA_7.filter((code) => !code.includes("worker.around"));
  assert.match(await runWithPrisma(page, await newDatabase(OUTBOX, TIMERS, INVOICE, ORDERS)), /pass 1\n/);
});

const ROW_SECURITY = `
  ALTER TABLE invoice ADD tenant text NOT NULL DEFAULT current_setting('app.tenant', true), ENABLE ROW LEVEL SECURITY;
  CREATE POLICY own ON invoice USING (tenant = current_setting('app.tenant'));
  CREATE ROLE shop LOGIN IN ROLE pg_read_all_data, pg_write_all_data`;

test("the wrapper of docs/workers/frameworks/prisma.md lets a handler write to a table with row security", async () => {
  const url = await newDatabase(OUTBOX, INVOICE, ROW_SECURITY);
  const page = WITH_PRISMA_7.filter((code) => !code.includes("node:test"));
  const end = `
    import { handle, published } from "waljet/testing";
    const order = () => publish(prisma, "order.created", 42, {}, { tenantId: "acme", alone: true });
    await handle(worker, await published(prisma, order));`;
  await runWithPrisma([...page, end], url.replace("postgres@", "shop@"));
  assert.deepEqual(await sql(url, "SELECT tenant FROM invoice"), [{ tenant: "acme" }]);
});

test("the README's test and its adapter each write an invoice", async () => {
  const [first = "", ...others] = blocks("README.md");
  const end = `
    const other = new Worker("billing", adapter).on("order.created", (event, tx) =>
      tx\`INSERT INTO invoice (event_id, order_id) VALUES (\${event.id}, \${event.aggregateId})\`);
    await handle(other, events);
    await Promise.all([pool.end(), sql.end()]);`;
  const code = first.replace("await worker.run();", "") + others.join("") + end;
  const url = await newDatabase(OUTBOX, INVOICE, TIMERS);
  await node(await compile(join(PACKAGE, "build/readme"), code), url);
  assert.equal((await invoices(url)).length, 2);
});

/** Installs the package outside of the checkout, with pg and none of the other optional libraries. */
async function install(): Promise<string> {
  const project = join(scratch, "project");
  mkdirSync(project);
  writeFileSync(join(project, "package.json"), '{"type": "module"}');
  const { version, devDependencies } = JSON.parse(readFileSync(join(PACKAGE, "package.json"), "utf8"));
  await run("npm", ["pack", "--pack-destination", project], { cwd: PACKAGE });
  const others = ["pg", "@types/pg", "@types/node"].map((name) => `${name}@${devDependencies[name]}`);
  const flags = ["--prefer-offline", "--no-audit", "--ignore-scripts"];
  await run("npm", ["install", ...flags, `./waljet-${version}.tgz`, ...others], { cwd: project });
  return project;
}

const withoutProgram = !process.env.WALJET_PROGRAM && "WALJET_PROGRAM does not name the program waljet";

heavyTest("the README's worker runs from the packed archive, in two processes", { skip: withoutProgram }, async (t) => {
  const program = await compile(await install(), blocks("README.md")[0] ?? "", { skipLibCheck: false });
  const [library, port] = [pgLibrary(await newDatabase(INVOICE)), await freePort()];
  t.after(() => library.close());
  await startNats(port, `jetstream { store_dir: "${scratch}/jetstream" }`);
  const [url, nats, waljet] = [library.url, `nats://127.0.0.1:${port}`, required("WALJET_PROGRAM")];
  const servers = { WALJET_POSTGRES__URL: url, WALJET_NATS__URL: nats };
  await run(waljet, ["init"], { env: servers });
  await run(waljet, ["init", "--consumer"], { env: servers });
  const programs = [];
  for (const command of ["run", "dispatch"]) {
    const listen = `127.0.0.1:${await freePort()}`;
    programs.push(
      start(waljet, [command], { env: { ...servers, WALJET_ADMIN__LISTEN: listen, WALJET_DISPATCH__LISTEN: listen } }),
    );
  }
  const workers = [1, 2].map(() => start(process.execPath, [program], { env: { DATABASE_URL: url, NATS_URL: nats } }));
  const outputs = [...programs, ...workers];
  const withLogs = (error: Error) => assert.fail(`${error.message}\n${outputs.map((p) => p.output()).join("\n")}`);

  const ids: string[] = [];
  for (let n = 0; n < 50; n++) ids.push(await library.transaction((tx) => publish(tx, "order.created", 42, { n })));
  await until("all are billed", async () => (await invoices(url)).length >= ids.length).catch(withLogs);
  await until("both have started", () => workers.every((worker) => worker.output().includes("started"))).catch(
    withLogs,
  );
  assert.deepEqual(await Promise.all(workers.map((worker) => worker.stop())), [0, 0]);
  assert.deepEqual(await invoices(url), ids);
  await Promise.all(programs.map((running) => running.stop()));
});
