/** Private servers for the tests, from the programs that `tools.sh` names. */

import assert from "node:assert/strict";
import { type ChildProcess, execFileSync, type SpawnOptions, spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { connect } from "@nats-io/transport-node";
import pg from "pg";

/** The folder of the package. */
export const PACKAGE = fileURLToPath(new URL("../..", import.meta.url));

export const scratch = mkdtempSync(join(tmpdir(), "waljet-typescript-"));
chmodSync(scratch, 0o1777);
/** The running programs, each with a function that returns its output. */
const children = new Map<ChildProcess, () => string>();
/** The same for all programs that were started. */
const outputs = new Map<ChildProcess, () => string>();

export function required(variable: string): string {
  return process.env[variable] ?? assert.fail(`${variable} is not set: run the tests with "./run test"`);
}

/** Returns the first truthy result of `condition`. An exception means "not yet". */
export async function until<T>(what: string, condition: () => T | Promise<T>): Promise<NonNullable<T>> {
  let cause: unknown;
  for (const deadline = Date.now() + 120_000; Date.now() < deadline; await sleep(20)) {
    try {
      const result = await condition();
      if (result) return result;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`waited in vain until ${what}`, { cause });
}

/** Returns a promise, and the function that resolves it. */
export function gate(): [Promise<void>, () => void] {
  let open = () => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return [opened, open];
}

export interface Program {
  process: ChildProcess;
  output: () => string;
  /** Sends the signal, and returns the exit code. */
  stop: (signal?: NodeJS.Signals) => Promise<number | null>;
}

/** Starts a program, which ends with the tests at the latest. */
export function start(command: string, args: string[], options: SpawnOptions = {}): Program {
  const child = spawn(command, args, { cwd: scratch, ...options, stdio: ["ignore", "pipe", "pipe"] });
  let output = "";
  for (const stream of [child.stdout, child.stderr]) {
    stream.on("data", (chunk) => {
      output += chunk;
    });
  }
  children.set(child, () => output);
  outputs.set(child, () => output);
  const closed = once(child, "close").finally(() => children.delete(child));
  const stop = async (signal: NodeJS.Signals = "SIGTERM") => {
    child.kill(signal);
    return (await closed)[0];
  };
  return { process: child, output: () => output, stop };
}

/** Returns the end of what each running program has written. */
export function lastOutputs(): string {
  return [...children].map(([child, output]) => `--- ${child.spawnfile}\n${output().slice(-3000)}`).join("\n");
}

function killAll(): void {
  // PostgreSQL takes SIGQUIT as the order to end at once, with all of its processes.
  for (const child of children.keys()) child.kill(child.spawnfile.endsWith("/postgres") ? "SIGQUIT" : "SIGKILL");
}

/** After a failure, saves what the programs have written in the folder that ./test names. */
function keepLogs(exitCode: number): void {
  const folder = process.env.TEST_LOGS;
  if (exitCode === 0 || !folder) return;
  mkdirSync(folder, { recursive: true });
  for (const [child, output] of outputs) {
    writeFileSync(join(folder, `${basename(child.spawnfile)}-${child.pid}.log`), output());
  }
}

process.on("exit", killAll);
process.on("exit", keepLogs);

/** Runs a program to its end, and returns what it has printed. */
export async function run(command: string, args: string[], options: SpawnOptions = {}): Promise<string> {
  const program = start(command, args, options);
  const [code] = await once(program.process, "close");
  assert.equal(code, 0, `${command} ${args.join(" ")}:\n${program.output()}`);
  return program.output();
}

/** Runs a tool of this package's development. */
export function tool(name: string, args: string[], cwd = PACKAGE): Promise<string> {
  return run(join(PACKAGE, "node_modules/.bin", name), args, { cwd });
}

export async function stopAll(): Promise<void> {
  killAll();
  await Promise.all([...children.keys()].map((child) => once(child, "close")));
  rmSync(scratch, { recursive: true, force: true });
}

export async function freePort(): Promise<number> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return port;
}

export async function startNats(port: number, settings = ""): Promise<Program> {
  const file = join(scratch, `nats-${port}.conf`);
  writeFileSync(file, `listen: 127.0.0.1:${port}\n${settings}`);
  const server = start(required("WALJET_NATS_SERVER"), ["--config", file]);
  await until("nats-server is ready", () => server.output().includes("Server is ready"));
  return server;
}

export const connectNats = (port: number) => connect({ servers: `127.0.0.1:${port}`, reconnectTimeWait: 20 });

async function startPostgres(): Promise<string> {
  const [bin, folder] = [required("WALJET_PG_BIN"), join(scratch, "postgres")];
  // PostgreSQL refuses to run as root.
  const user = process.getuid?.() === 0 ? { uid: 65534, gid: 65534 } : {};
  const initdb = ["-D", folder, "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"];
  execFileSync(join(bin, "initdb"), initdb, { ...user, cwd: scratch });
  // The port is chosen only now, because another process could take it during the seconds that initdb needs.
  const port = await freePort();
  const settings = ["-h", "127.0.0.1", "-p", `${port}`, "-k", "", "-F", "--wal_level=logical"];
  start(join(bin, "postgres"), ["-D", folder, ...settings], user);
  const server = `postgresql://postgres@127.0.0.1:${port}`;
  await until("PostgreSQL is ready", () => sql(`${server}/postgres`, "SELECT"));
  return server;
}

/** Runs statements on a connection of their own, and returns the rows of the last one. */
export async function sql(url: string, text: string): Promise<Record<string, unknown>[]> {
  const client = new pg.Client(url);
  await client.connect();
  try {
    return [await client.query(text)].flat().at(-1)?.rows ?? [];
  } finally {
    await client.end();
  }
}

let postgres: Promise<string> | undefined;
let databases = 0;

/** Creates a database, runs the scripts in it, and returns its URL. */
export async function newDatabase(...scripts: string[]): Promise<string> {
  postgres ??= startPostgres();
  const [name, server] = [`test_${++databases}`, await postgres];
  await sql(`${server}/postgres`, `CREATE DATABASE ${name}`);
  for (const script of scripts) await sql(`${server}/${name}`, script);
  return `${server}/${name}`;
}

export const OUTBOX = readFileSync(join(PACKAGE, "../../migrations/0001_outbox.up.sql"), "utf8");
export const TIMERS = readFileSync(join(PACKAGE, "../../schema/timers.sql"), "utf8");
export const INVOICE = "CREATE TABLE invoice (n serial PRIMARY KEY, event_id text NOT NULL, order_id text NOT NULL)";

export async function invoices(url: string): Promise<unknown[]> {
  return (await sql(url, "SELECT event_id FROM invoice ORDER BY n")).map((row) => row.event_id);
}
