import assert from "node:assert/strict";
import { test } from "node:test";
import { ClaimLog } from "../src/claim-log.js";
import { SQLSTATE } from "../src/errors.js";
import { Log } from "../src/log.js";

test("a standby is named once, also if the outage began with another error", (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const namesStandby: boolean[] = [];
  const logger = { info() {}, warn: (line: string) => namesStandby.push(line.includes("standby")) };
  const claims = new ClaimLog(new Log(logger, "billing"));
  const refused = new Error("refused");
  const foreign = Object.assign(new Error("refused"), { severity: "ERROR", code: SQLSTATE.foreignTicket });
  for (let outage = 0; outage < 2; outage++) {
    for (const error of [refused, refused, refused, foreign, refused, foreign]) {
      now += 6000;
      claims.failed(error);
    }
    claims.succeeded();
  }
  assert.deepEqual(namesStandby, [false, true, false, true]);
});
