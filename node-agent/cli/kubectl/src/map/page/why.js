// The answer of `kubectl skep why` for the selected vertex.
"use strict";

/**
 * The server's response: `Answer` of the crate `skep-diagnosis`.
 * @typedef {{verdict: "healthy" | "cause" | "unknown", summary: string, path: string[], evidence: string[], next: string,
 *   unseen: string[]}} Answer
 */

/** @param {VertexRow} vertex */
const hasCauses = ({ id, kind }) => ["workload", "service"].includes(typeOf(id)) || ["Ingress", "HTTPRoute"].includes(kind);

/**
 * The elements of an answer.
 * @param {Answer} answer
 */
function answerElements({ verdict, summary, path, evidence, next, unseen }) {
  const label = { healthy: "Healthy", cause: "Cause", unknown: "Unknown" }[verdict];
  /** @type {(title: string, texts: (string | Node)[]) => HTMLElement[]} */
  const part = (title, texts) => (texts.length > 0 ? [element("h4", "", [title]), ...texts.map((text) => element("p", "", [text]))] : []);
  return [
    element("p", verdict, [`${label}: ${summary}`]),
    ...part("Path", path.length > 1 ? [path.join(" → ")] : []),
    ...part("Evidence", evidence),
    ...part("Next", next ? [element("code", "", [next])] : []),
    ...part("Not seen", unseen),
  ];
}

/** The answer in the details. A search asks all nodes, so only the user repeats it. */
function createWhy() {
  let selected = "";
  let search = new AbortController();
  /** @type {Period | null} The one that the map shows. */
  let period = null;

  /** @param {string} since seconds before now; empty for the time of the map */
  async function ask(since) {
    search.abort();
    search = new AbortController();
    const { signal } = search;
    setAttributes(byId("why-now"), { "aria-pressed": since === "" });
    setAttributes(byId("why-hour"), { "aria-pressed": since !== "" });
    setText(byId("why-title"), "Why");
    setText(byId("why-answer"), "Asking the nodes …");
    const elements = await fetch(`why?${new URLSearchParams({ selected, since, ...periodQuery(period) })}`, { signal })
      .then(async (response) => (response.ok ? answerElements(await response.json()) : [`Unknown: ${await response.text()}`]))
      .catch(() => ["“kubectl skep map” does not answer."]);
    if (!signal.aborted) {
      setText(byId("why-title"), period ? "Why, in this period" : `Why, as of ${new Date().toLocaleTimeString()}`);
      byId("why-answer").replaceChildren(...elements);
    }
  }

  byId("why-now").addEventListener("click", () => ask(""));
  byId("why-hour").addEventListener("click", () => ask("3600"));

  return {
    /**
     * Searches when another vertex or period is selected.
     * @param {VertexRow | undefined} vertex
     * @param {Period | null} shown
     */
    follow(vertex, shown) {
      const subject = () => String([selected, period?.from, period?.until]);
      const before = subject();
      period = shown;
      byId("why-times").hidden = period !== null;
      selected = vertex && hasCauses(vertex) ? vertex.id : "";
      byId("why").hidden = selected === "";
      if (selected === "") {
        search.abort();
      } else if (subject() !== before) {
        ask("");
      }
    },
  };
}
