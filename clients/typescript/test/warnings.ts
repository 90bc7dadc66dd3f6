import assert from "node:assert/strict";
import type { TestContext } from "node:test";

/** Returns a function that gives the one warning of the process since its last call, or an empty text. */
export function watchWarnings(t: TestContext): () => string {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  return () => {
    const messages = mock.calls.map((call) => String(call.arguments[0]));
    mock.resetCalls();
    assert.ok(messages.length <= 1, messages.join("\n"));
    return messages.join();
  };
}
