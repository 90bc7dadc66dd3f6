/** Typed payloads, with any library that implements Standard Schema (standardschema.dev). */

import { Rejected } from "./errors.js";
import { type ActiveEvent, parsePayload, withData } from "./event.js";
import { describeIssues, type Issue } from "./misfits.js";

/** What a worker uses of a schema of zod, valibot, ArkType or a similar library. */
export interface Schema<Data = unknown> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Verdict<Data> | Promise<Verdict<Data>>;
  };
}

type Verdict<Data> = { readonly value: Data; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

export function checkSchema(schema: Schema): Schema {
  if (typeof schema?.["~standard"]?.validate === "function") return schema;
  throw new TypeError(
    "option schema is not a Standard Schema, expected one such as z.object({ … }) of zod 3.24 or later",
  );
}

/** Returns the event or the batch with the schema's output as `data`. It throws `Rejected` if a payload does not fit. */
export function checkPayloads(schema: Schema, input: ActiveEvent | ActiveEvent[]): Promise<unknown> {
  return Array.isArray(input) ? Promise.all(input.map((event) => check(schema, event))) : check(schema, input);
}

async function check(schema: Schema, event: ActiveEvent): Promise<ActiveEvent> {
  const verdict = await schema["~standard"].validate(event.data);
  if (verdict.issues) {
    // A schema may have changed `event.data`, and may quote either form.
    const forms = [event.data, parsePayload(event.payload)];
    const problem = event.data === undefined ? "it is not JSON" : describeIssues(verdict.issues, forms);
    throw new Rejected(`the payload does not fit the handler's schema: ${problem}`);
  }
  return withData(event, verdict.value);
}
