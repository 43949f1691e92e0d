// Fits names into their boxes. Pure, as layout.js.
"use strict";

/**
 * A text in up to `count` rows, broken after a hyphen or dot where possible; null if it is too long.
 * @param {string} text
 * @param {number} count
 * @param {(row: string) => boolean} fits
 * @returns {string[] | null}
 */
function wrapped(text, count, fits) {
  if (fits(text)) {
    return [text];
  }
  if (count === 1) {
    return null;
  }
  let length = 1;
  while (fits(text.slice(0, length + 1))) {
    length += 1;
  }
  const row = text.slice(0, length);
  // A few letters between an ellipsis and the end of the row would say nothing.
  for (const end of [row.search(/[-. …][^-. …]*$/) + 1, row.slice(-6).includes("…") ? 0 : length]) {
    const rest = end > 0 && wrapped(text.slice(end), count - 1, fits);
    if (rest) {
      return [text.slice(0, end), ...rest];
    }
  }
  return null;
}

/**
 * The rows of a name. One that is too long loses a part, but not the one that tells it from the others.
 * @param {string} name
 * @param {string[]} names all names with which it can be confused; may include it
 * @param {number} count the number of rows
 * @param {(row: string) => boolean} fits
 */
function shortName(name, names, count, fits) {
  const whole = wrapped(name, count, fits);
  if (whole) {
    return whole;
  }
  // The longest of the texts that `cut` makes for each length.
  const longest = (cut) => {
    let length = Math.min(name.length - 1, 24 * count);
    while (length > 1 && !wrapped(cut(length), count, fits)) {
      length -= 1;
    }
    return cut(length);
  };
  const withoutMiddle = (share) => (length) => {
    const head = Math.round(length * share);
    return `${name.slice(0, head)}…${name.slice(name.length - length + head)}`;
  };
  const onlyMiddle = (length) => `…${name.slice((name.length - length) / 2, (name.length + length) / 2)}…`;
  const couldBe = (text, other) => {
    const parts = text.split("…");
    return other.startsWith(parts[0]) && other.endsWith(parts.at(-1)) && other.includes(parts[1]);
  };
  for (const cut of [...[0.45, 0.15, 0.85].map(withoutMiddle), onlyMiddle]) {
    const text = longest(cut);
    if (names.every((other) => other === name || !couldBe(text, other))) {
      return wrapped(text, count, fits) ?? [text];
    }
  }
  const text = longest((length) => `${withoutMiddle(0.45)(length)} (${names.indexOf(name) + 1})`);
  return wrapped(text, count, fits) ?? [text];
}
