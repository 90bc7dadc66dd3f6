// @ts-check
// Reads an answer that has values of an event. `JSON.parse` alone would round their numbers to 17 digits.

/** A string, a sign of punctuation, or any other value. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^\s"[\]{},:]+/g;
/** The members that have values of an event. */
const OF_EVENT = ['"payload"', '"headers"'];
/** Deeper levels are not indented further: the text would grow with the square of its depth. */
const LEVELS = 32;

/**
 * Parses an answer. Each member `payload` or `headers` becomes a text that can be shown, unless it is null.
 * @param {string} answer
 */
export function parseAnswer(answer) {
  const tokens = (answer.match(TOKEN) ?? []).values();
  let json = '';
  let before = '';
  for (const token of tokens) {
    json += token;
    if (token === ':' && OF_EVENT.includes(before)) {
      const text = nextValue(tokens);
      json += text === 'null' || text.startsWith('"') ? text : JSON.stringify(text);
    }
    before = token;
  }
  return JSON.parse(json);
}

/**
 * Takes the tokens of one value, and writes it with a line for each member and item.
 * @param {Iterator<string>} tokens
 */
function nextValue(tokens) {
  let text = '';
  let level = 0;
  let hasOpened = false;
  do {
    const { done, value: token } = tokens.next();
    if (done) break;
    const closes = token === '}' || token === ']';
    if (closes) level -= 1;
    const newLine = `\n${'  '.repeat(Math.min(level, LEVELS))}`;
    // An empty object or array stays on its line.
    if (hasOpened !== closes) text += newLine;
    text += token;
    if (token === ',') text += newLine;
    if (token === ':') text += ' ';
    hasOpened = token === '{' || token === '[';
    if (hasOpened) level += 1;
  } while (level > 0);
  return text;
}
