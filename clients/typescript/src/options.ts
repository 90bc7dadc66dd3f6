/** Refuses a misspelt name, such as `tenant_id` for `tenantId`. Plain JavaScript would ignore it without a word. */

/** Throws for the first member of `given` that is not known. */
export function checkMembers(what: string, given: object, known: readonly string[]): void {
  const name = Object.keys(given).find((name) => !known.includes(name));
  if (name) throw new TypeError(`${what} has the unknown member ${name}, expected only ${known.join(", ")}`);
}

export function checkOptionNames(caller: string, options: object, known: readonly string[]): void {
  checkMembers(`the object with the options of ${caller}`, options, known);
}
