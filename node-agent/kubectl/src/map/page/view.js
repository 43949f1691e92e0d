// What of the data is shown, and in which words. Pure, as layout.js.
"use strict";

/**
 * The server's response: the types of the same names in `graph/mod.rs`.
 * @typedef {{opened: number, failed: number, retransmitted: number, sentBytes: number, receivedBytes: number, open: number,
 *   connectSeconds: number | null, rttSeconds: number | null}} Figures
 * @typedef {Figures & {from: string, to: string, ports: string[], dns: boolean, idle: number}} Link
 * @typedef {{id: string, kind: string, namespace: string, name: string, members: number}} VertexRow
 * @typedef {{name: string, client: Figures | null, server: Figures | null}} Member
 * @typedef {{id: string, members: Member[], more: number, dns: Record<string, number>, dnsSeconds: number | null}} Selected
 * @typedef {{nodes: number, problems: {node: string, message: string}[], error: string | null, omitted: number,
 *   vertices: VertexRow[], links: Link[], selected: Selected | null}} Graph
 */

/** @typedef {{vertices: (VertexRow & {group: string, isLast: boolean})[], links: Link[]}} ShownGraph */

/** Seconds without a change after which a link fades, and after which it is almost gone. */
const FADING = [15, 120];

const short = (value) => (value < 9.95 ? value.toFixed(1) : value.toFixed(0));

/** A rate with its unit: `0.3/s`, `12/s`, `4.2k/s`. */
function rateText(rate) {
  if (rate < 0.005) {
    return "0/s";
  }
  if (rate < 0.095) {
    return "<0.1/s";
  }
  return rate < 9995 ? `${short(rate)}/s` : `${short(rate / 1000)}k/s`;
}

/** A time with its unit; a dash if it is not known. */
function timeText(seconds) {
  if (seconds === null || seconds === undefined) {
    return "–";
  }
  if (seconds < 1e-4) {
    return `${short(seconds * 1e6)} µs`;
  }
  return seconds < 1 ? `${short(seconds * 1e3)} ms` : `${short(seconds)} s`;
}

/** Bytes per second. */
function bytesText(rate) {
  const units = ["B", "kB", "MB", "GB"];
  let [value, unit] = [rate, 0];
  while (value >= 999.5 && unit < units.length - 1) {
    [value, unit] = [value / 1000, unit + 1];
  }
  return `${unit === 0 ? value.toFixed(0) : short(value)} ${units[unit]}/s`;
}

/** The part of connections that fail, from 0 to 1. */
const failedShare = ({ opened, failed }) => (failed >= 0.005 ? failed / (opened + failed) : 0);

function failedText(figures) {
  const share = failedShare(figures) * 100;
  if (share === 0) {
    return "";
  }
  return `${share < 1 ? "<1" : share.toFixed(0)} % failed`;
}

/**
 * The lines of a link's label. Its time is that to connect, or the round-trip time if there are only older connections.
 * @param {Link} link
 */
function labelLines(link) {
  const after = (seconds) => (seconds ? ` · ${timeText(seconds)}` : "");
  if (link.opened < 0.005 && link.failed < 0.005) {
    return [link.open > 0 ? `${link.open} open${after(link.rttSeconds)}` : "quiet", ""];
  }
  // Where all fail, the rate of the attempts says more than a zero.
  return [rateText(link.opened < 0.005 ? link.failed : link.opened) + after(link.connectSeconds), failedText(link)];
}

/**
 * What is shown of a link that somebody points at.
 * @param {Link} link
 */
function tooltipText(link) {
  const roundTrip = link.rttSeconds ? `round trip ${timeText(link.rttSeconds)}` : "";
  return [...labelLines(link), roundTrip, link.ports.join(", ")].filter((line) => line !== "").join("\n");
}

const countText = (count, one, many) => (count === 1 ? `1 ${one}` : `${count} ${many}`);

/**
 * Name and description of a vertex.
 * @param {VertexRow} vertex
 */
function wordsFor({ id, kind, name, members }) {
  const type = id.split("/", 1)[0];
  const pods = countText(members, "pod", "pods");
  switch (type) {
    case "workload":
      return { name, detail: kind === "Pod" ? "Pod" : `${kind || "Workload"} · ${pods}` };
    case "service":
      return { name, detail: `Service · ${pods}` };
    case "nodes":
      return { name: "Nodes", detail: countText(members, "node", "nodes") };
    case "pods":
      return { name: "Other pods", detail: `${countText(members, "address", "addresses")} without a name` };
    default:
      return { name: "Outside", detail: countText(members, "address", "addresses") };
  }
}

/**
 * A vertex in a table: `shop/web`.
 * @param {VertexRow} vertex
 */
function fullName(vertex) {
  const { name, detail } = wordsFor(vertex);
  const type = vertex.id.startsWith("service/") ? "Service " : "";
  return vertex.namespace ? `${type}${vertex.namespace}/${name}` : `${name} (${detail})`;
}

/** How much is left of a link that has been quiet for some seconds, from 1 to 0.15. */
function lifeOf(idle) {
  const [start, end] = FADING;
  return 1 - 0.85 * Math.min(1, Math.max(0, (idle - start) / (end - start)));
}

/**
 * The part of the graph that is shown.
 * @param {Graph} graph
 * @param {{namespaces: Set<string> | null, dns: boolean}} state the namespaces to show, or all. What is connected to them is shown, too
 * @returns {ShownGraph} vertices and links as `layOut` expects them, with the server's fields
 */
function shownGraph(graph, { namespaces, dns }) {
  const namespaceOf = new Map(graph.vertices.map(({ id, namespace }) => [id, namespace]));
  const isChosen = (id) => namespaces === null || namespaces.has(namespaceOf.get(id));
  const links = graph.links.filter(
    (link) => (dns || !link.dns) && (isChosen(link.from) || isChosen(link.to)),
  );
  const ends = new Set(links.flatMap(({ from, to }) => [from, to]));
  const vertices = graph.vertices
    .filter(({ id }) => ends.has(id))
    .map((vertex) => {
      // What is in no namespace is a group of its own, with callers left and servers right of all others.
      const group = vertex.namespace || vertex.id;
      return { ...vertex, group, isLast: !vertex.namespace && vertex.id.endsWith("/server") };
    });
  return { vertices, links };
}

/**
 * Why there is nothing to see.
 * @param {Graph} graph
 * @param {ShownGraph} shown
 * @param {{search: string, namespaces: Set<string> | null}} state
 */
function emptyText(graph, shown, { search, namespaces }) {
  if (graph.links.length === 0) {
    // If no node answers, there may be connections, and another text has the reason.
    const isUnknown = graph.error || (graph.nodes > 0 && graph.problems.length === graph.nodes);
    return isUnknown ? "" : "No connections yet. They appear here as soon as pods talk to each other.";
  }
  if (shown.links.length > 0) {
    return `No name matches “${search}”.`;
  }
  return namespaces === null
    ? "Only DNS queries at the moment."
    : "The chosen namespaces have no connections at the moment.";
}

/**
 * Whether a vertex matches what was typed into the search field.
 * @param {VertexRow} vertex
 * @param {string} search
 */
function matches(vertex, search) {
  const text = `${fullName(vertex)} ${vertex.kind}`.toLowerCase();
  return search.toLowerCase().split(/\s+/).every((word) => text.includes(word));
}
