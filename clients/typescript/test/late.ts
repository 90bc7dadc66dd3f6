/** A statement that comes after its attempt. The test runs a program, since Node would end that for the refusal. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { test } from "node:test";
import { INVOICE, invoices, newDatabase } from "./servers.js";

const PROGRAM = `
  import pg from "pg";
  import { database } from "waljet/pg";
  const pool = new pg.Pool({ connectionString: process.argv[1] });
  let resolve;
  const later = new Promise((done) => (resolve = done));
  await database(pool).transaction({ first: "SELECT 1", timeout: 120000 }, async (tx) => {
    [1].forEach(async () => {
      await later;
      await tx.query("INSERT INTO invoice (event_id, order_id) VALUES ('late', '1')");
    });
  });
  resolve();
  if (process.argv[2]) Promise.reject(new Error(process.argv[2]));
  await pool.end();`;

test("a late statement is refused and does not end the process, but the program's own error still does", async () => {
  const url = await newDatabase(INVOICE);
  const run = (fault = "", ...flags: string[]) =>
    spawnSync(process.execPath, [...flags, "--input-type=module", "--eval", PROGRAM, url, fault], { encoding: "utf8" });
  const survivor = run();
  assert.equal(survivor.status, 0, survivor.stderr);
  assert.match(survivor.stderr, /LateStatementWarning: .*did not await a query/);
  assert.deepEqual(await invoices(url), []);
  const faulty = run("a fault of the program");
  assert.equal(faulty.status, 1);
  assert.match(faulty.stderr, /a fault of the program/);
  assert.equal(run("a fault that Node is told to bear", "--unhandled-rejections=warn").status, 0);
});
