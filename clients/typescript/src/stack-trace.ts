/** The stack trace of a failed attempt. If it is too long for the protocol, the frames of libraries go first. */

import { framesOfCauses } from "./errors.js";

const STACK_LENGTH = 4000;
const GAP = "\n    ...";
const OF_LIBRARY = /node_modules|[ (]node:|\((?:<anonymous>|index \d+)\)$/;

/** Node records only ten frames by default, and an ORM can fill them all. A limit that the program has set stays. */
export function recordMoreFrames(): void {
  // Unlike an assignment, this does not throw if the built-in objects are frozen.
  if (Error.stackTraceLimit === 10) Reflect.set(Error, "stackTraceLimit", 100);
}

/** Returns the frame that has called `callee`. */
export function callerOf(callee: (...args: never[]) => unknown): string {
  const here = {};
  Error.captureStackTrace(here, callee);
  return framesOfCauses(here)[0]?.[0] ?? "";
}

/**
 * Returns where an error and its causes were thrown. It has none of their messages, which can quote the payload.
 *
 * @param origin Where the handler was added. An error from the callback of a socket has no other frame of the service.
 */
export function stackTrace(error: unknown, origin: string): string | undefined {
  const stacks = framesOfCauses(error);
  if (stacks.length === 0) return undefined;
  const lines = stacks.flatMap((frames, n) => [
    ...(n > 0 ? [{ text: "\ncaused by an error", depth: -1 }] : []),
    ...frames.map((text, at) => ({ text, depth: Math.min(at, frames.length - 1 - at) })),
  ]);
  if (origin && stacks.flat().every((frame) => OF_LIBRARY.test(frame))) {
    lines.push({ text: `\nin the handler that was added${origin}`, depth: -1 });
  }
  // Half of a character is not valid in JSON.
  return Buffer.from(fitted(lines).slice(1)).toString();
}

interface Line {
  text: string;
  /** The distance from the nearer end of its stack. In a bundle, only that tells the handler from libraries. */
  depth: number;
}

function fitted(lines: Line[]): string {
  const rank = ({ text, depth }: Line) => depth + (OF_LIBRARY.test(text) ? lines.length : 0);
  const kept = new Set<Line | undefined>();
  let room = STACK_LENGTH - GAP.length;
  for (const line of lines.toSorted((a, b) => rank(a) - rank(b))) {
    if (line.text.length + GAP.length > room) continue;
    room -= line.text.length + GAP.length;
    kept.add(line);
  }
  const shown = lines.filter((line, n) => n === 0 || kept.has(line) || kept.has(lines[n - 1]));
  return shown.map((line) => (kept.has(line) ? line.text : GAP)).join("");
}
