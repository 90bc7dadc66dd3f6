/** Writes the data of an event as JSON, and refuses what `JSON.stringify` would silently turn into `{}` or `null`. */

import { isBoxedPrimitive, isDate, isMap, isNativeError, isSet, isTypedArray } from "node:util/types";

/** Returns null for an event without data. */
export function payloadOf(data: unknown): string | null {
  return JSON.stringify(data, refuseLoss) ?? null;
}

export function isThenable(value: unknown): boolean {
  return typeof (value as { then?: unknown } | null | undefined)?.then === "function";
}

/** `value` is the result of `toJSON`, if the member has that method. */
function refuseLoss(this: Record<string, unknown>, key: string, value: unknown): unknown {
  // A member that is a function is a method, and no data.
  const isMember = key !== "" && !Array.isArray(this);
  if (typeof value === "function" && isMember) return value;
  const loss = lossOf(value, value === null || typeof value === "object" ? this[key] : value);
  if (!loss) return value;
  throw new TypeError(`${key === "" ? "the data" : `${JSON.stringify(key)} in the data`} of the event is ${loss}`);
}

function lossOf(value: unknown, original: unknown): string | undefined {
  if (typeof value === "number") return Number.isFinite(value) ? undefined : `${value}, expected a number or null`;
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}, expected a value of JSON`;
  if (value === null) return isDate(original) ? "an invalid Date, expected a valid one or null" : undefined;
  if (typeof value !== "object" || Array.isArray(value)) return undefined;
  if (isThenable(original)) return "a Promise or a query, expected its result: add await";
  if (isMap(value)) return "a Map, expected an object such as Object.fromEntries(map)";
  if (isSet(value) || isTypedArray(value)) return `a ${className(value)}, expected an array such as [...values]`;
  if (isNativeError(value)) return "an Error, whose message would be lost, expected a text such as error.message";
  if (!hidesItsContent(value)) return undefined;
  return `a ${className(value)}, which would become {}, expected a plain object, or one with a method toJSON`;
}

/** An object of a class without any members is a valid event. One with only getters, or a built-in one, is not. */
function hidesItsContent(value: object): boolean {
  const prototype: object | null = Object.getPrototypeOf(value);
  // A plain object, also one of another realm, as in Jest.
  if (prototype === null || Object.getPrototypeOf(prototype) === null) return false;
  if (Object.keys(value).length > 0 || isBoxedPrimitive(value)) return false;
  if (Object.prototype.toString.call(value) !== "[object Object]" || Symbol.iterator in value) return true;
  for (let level = prototype; Object.getPrototypeOf(level) !== null; level = Object.getPrototypeOf(level)) {
    if (Object.values(Object.getOwnPropertyDescriptors(level)).some(({ get }) => get)) return true;
  }
  return false;
}

function className(value: object): string {
  return value.constructor?.name || Object.prototype.toString.call(value).slice("[object ".length, -1);
}
