/** Which NATS server a worker takes. */

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { connectionOptions } from "../src/nats.js";
import { scratch } from "./servers.js";

const log = { info: () => {} };

function setNatsUrl(t: TestContext, url: string): void {
  const before = process.env.NATS_URL ?? "";
  t.after(() => Object.assign(process.env, { NATS_URL: before }));
  process.env.NATS_URL = url;
}

test("options of NATS that name no server are added to NATS_URL", (t) => {
  setNatsUrl(t, "tls://a:p%2Fw@variable:1");
  for (const nats of [undefined, "", {}, { servers: undefined }, { inboxPrefix: "mine" }]) {
    const { servers, user, pass, tls } = connectionOptions(nats, log);
    assert.deepEqual([servers, user, pass, tls], [["variable:1"], "a", "p/w", {}]);
  }
  const { servers, user, token } = connectionOptions({ token: "mine" }, log);
  assert.deepEqual([servers, user, token], [["variable:1"], undefined, "mine"]);
  for (const nats of [{ servers: "option:1" }, { port: 1 }]) {
    const { servers, user } = connectionOptions(nats, log);
    assert.deepEqual([servers, user], [nats.servers, undefined]);
  }
});

test("a tls:// URL requires TLS wherever it is given", () => {
  for (const nats of ["nats://a:1,tls://b:1", { servers: "tls://a:1" }, { servers: ["a:1", "tls://b:1"], tls: null }]) {
    assert.deepEqual(connectionOptions(nats, log).tls, {});
  }
  assert.deepEqual(connectionOptions({ servers: "tls://a:1", tls: { caFile: "ca" } }, log).tls, { caFile: "ca" });
  assert.equal(connectionOptions({ servers: "nats://a:1" }, log).tls, undefined);
});

test("the server of waljet dev counts only if no other is named", (t) => {
  for (const [folder, text] of Object.entries({ dev: '{"nats_url": "nats://dev:1"}', "dev/billing": "null" })) {
    mkdirSync(join(scratch, folder, ".waljet"), { recursive: true });
    writeFileSync(join(scratch, folder, ".waljet/settings.json"), text);
  }
  t.mock.method(process, "cwd", () => join(scratch, "dev/billing"));
  setNatsUrl(t, "");
  assert.deepEqual(connectionOptions(undefined, log).servers, ["dev:1"]);
  assert.deepEqual(connectionOptions("option:1", log).servers, ["option:1"]);
  process.env.NATS_URL = "variable:1";
  assert.deepEqual(connectionOptions({}, log).servers, ["variable:1"]);
});
