import assert from "node:assert/strict";
import { test } from "node:test";
import pg from "pg";
import { newDatabase, PACKAGE } from "./servers.js";

const { endsTransaction }: { endsTransaction(sql: string): boolean } = await import(`${PACKAGE}/dist/guard.js`);

const STATEMENTS = [
  "COMMIT",
  "  commit and chain;",
  "END",
  "abort",
  "ROLLBACK WORK",
  "rollback transaction and chain",
  "/* first */ COMMIT",
  "-- first\nCOMMIT",
  "SELECT 'it''s'; COMMIT",
  "SELECT '\\'; COMMIT",
  "SELECT E'\\''; ROLLBACK; SELECT ''",
  "SELECT 1 AS a$b$; COMMIT; SELECT 1 AS c$b$",
  "SELECT '--'; END",
  "PREPARE TRANSACTION 'later'",
  "ROLLBACK TO part",
  "rollback work to savepoint part",
  "ROLLBACK /* only */ TO part",
  "PREPARE one AS SELECT 1",
  "SELECT CASE WHEN true THEN 1 END",
  "SELECT '; COMMIT'",
  "SELECT E'\\'; COMMIT'",
  'SELECT 1 AS "; commit"',
  "SELECT 1 -- ; COMMIT",
  "SELECT 1 /* ; COMMIT */",
  "DO $$ BEGIN PERFORM 1; END $$",
  "DO $body$ BEGIN PERFORM $$;$$; END $body$",
];

test("the guard agrees with PostgreSQL about which statements end a transaction", async (t) => {
  const client = new pg.Client(await newDatabase());
  await client.connect();
  t.after(() => client.end());
  for (const statement of STATEMENTS) {
    await client.query("BEGIN; SET LOCAL application_name = 'inside'; SAVEPOINT part");
    await client.query(statement).catch((error) => assert.match(error.message, /prepared transactions are disabled/));
    const { rows } = await client.query("SHOW application_name");
    assert.equal(endsTransaction(statement), rows[0].application_name !== "inside", statement);
    await client.query("ROLLBACK");
  }
});
