// What of the data is shown, and in which words. Pure, as layout.js.
"use strict";

/**
 * The server's response: the types of the same names in `graph/mod.rs` and `work.rs`.
 * @typedef {{protocols?: string[], requests: number, errors: number, unanswered: number, unknown: number, lastError: string,
 *   requestSeconds: number | null, turns: number, unansweredTurns: number, turnSeconds: number | null, waiting: number,
 *   waitedSeconds: number, clientSeconds: number | null}} Summary
 * @typedef {{opened: number, failed: number, retransmitted: number, retransmittedShare: number | null}} Connections
 * @typedef {Summary & Connections & {sentBytes: number, receivedBytes: number, open: number, connectSeconds: number | null,
 *   rttSeconds: number | null}} Figures
 * @typedef {Figures & {from: string, to: string, ports: string[], dns: boolean, idle: number, policies: string[],
 *   reporting: string[]}} Link
 * @typedef {{id: string, kind: string, namespace: string, name: string, members: number, failing?: number,
 *   excluded?: string[]}} VertexRow
 * @typedef {{name: string, excluded: boolean, client: Figures | null, server: Figures | null}} Member
 * @typedef {{id: string, members: Member[], more: number, counted: boolean, routes: (Summary & {name: string})[],
 *   moreRoutes: number, dns: Record<string, number>, dnsSeconds: number | null}} Selected
 * @typedef {{node: string, by: string, since: string}} Exclusion
 * @typedef {{nodes: number, problems: {node: string, message: string}[], error: string | null, omitted: number,
 *   exclusions: Exclusion[], vertices: VertexRow[], links: Link[], selected: Selected | null, period?: string | null,
 *   notes?: string[]}} Graph
 */

/**
 * @typedef {VertexRow & {group: string, inside?: VertexRow[], policies?: string[], ports?: string[]}} ShownVertex `inside` has the
 *   vertices of a folded namespace, `policies` those that refuse its connections, and `ports` those at which it is called
 * @typedef {{vertices: ShownVertex[], links: Link[], exclusions?: Exclusion[]}} ShownGraph
 * @typedef {{text: string, style: string}} Row a row of a label; its style is `failing`, `erring` or empty
 */

/** Rates below this one count as zero: an average never reaches it. */
const NONE = 0.005;

/** A map with more vertices and namespaces than these begins with folded namespaces. */
const CROWDED = { vertices: 50, namespaces: 3 };

/** Seconds without a change after which a link fades, and after which it is almost gone. */
const FADING = [15, 120];

/** The most rows that a label has room for. */
const LABEL_ROWS = 3;

/** What controllers append to a workload's name: a number, or random characters, among which are no vowels. */
const POD_SUFFIX = /^(-[0-9b-df-hj-np-tv-xz]+)+$/;

const short = (value) => (value < 9.95 ? value.toFixed(1) : value.toFixed(0));

/**
 * Whether the graph's figures are the counts of a period instead of rates, and whether nodes are missing from them. The page sets both for
 * each response.
 */
const units = { areCounts: false, areIncomplete: false };

/** A rate with its unit: `0.3/s`, `12 req/s`, `4.2k/s`. */
function perSecondText(rate, noun = "") {
  const number = rate < 9995 ? short(rate) : `${short(rate / 1000)}k`;
  return `${rate < NONE ? "0" : rate < 0.095 ? "<0.1" : number}${noun}/s`;
}

/** A rate, or in a period the exact count. */
const rateText = (rate, noun = "") => (units.areCounts ? Math.round(rate).toLocaleString("en") + noun : perSecondText(rate, noun));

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

/** Bytes per second, or of a period. */
function bytesText(rate) {
  const names = ["B", "kB", "MB", "GB", "TB"];
  let [value, unit] = [rate, 0];
  while (value >= 999.5 && unit < names.length - 1) {
    [value, unit] = [value / 1000, unit + 1];
  }
  return `${unit === 0 ? value.toFixed(0) : short(value)} ${names[unit]}${units.areCounts ? "" : "/s"}`;
}

/** The part of connections that fail, from 0 to 1. */
const failedShare = ({ opened, failed }) => (failed >= NONE ? failed / (opened + failed) : 0);

/**
 * Whether turns say more than requests: most of the traffic cannot be read.
 * @param {Summary} work
 */
const hasMostlyTurns = ({ requests, turns }) => turns >= NONE && turns > requests;

/**
 * The part of requests and turns that is known to have failed; with HTTP, by a code of 500 or more, or without a response.
 * @param {Summary} work
 */
const errorShare = ({ requests, errors, turns, unansweredTurns }) =>
  errors + unansweredTurns >= NONE ? (errors + unansweredTurns) / (requests + turns) : 0;

/**
 * The part of requests and turns whose result is not known.
 * @param {Summary} work
 */
function unknownShare({ requests, unknown, turns, unansweredTurns }) {
  const rate = unknown + turns - unansweredTurns;
  return rate >= NONE ? rate / (requests + turns) : 0;
}

/** A share and what it counts, such as `4 % failed`; empty for none. */
function shareText(share, what = "") {
  return share === 0 ? "" : `${share < 0.01 ? "<1" : (share * 100).toFixed(0)} % ${what}`.trim();
}

/**
 * The share of errors: `?` or a lower bound if results are unknown, and a dash if nothing has ended.
 * @param {Summary} work
 */
function errorsText(work) {
  const share = shareText(errorShare(work));
  if (unknownShare(work) >= 0.005) {
    return share === "" || share.startsWith("<") ? "?" : `≥${share}`;
  }
  return work.requests + work.turns >= NONE ? share || "0 %" : "–";
}

/**
 * The rate of requests or of turns, whichever is higher; empty without any.
 * @param {Summary} work
 */
function workText(work) {
  const [rate, unit] = hasMostlyTurns(work) ? [work.turns, " turns"] : [work.requests, " req"];
  return rate >= NONE ? rateText(rate, unit) : "";
}

/**
 * The time that belongs to `workText`.
 * @param {Summary} work
 */
const workSeconds = (work) => (hasMostlyTurns(work) ? work.turnSeconds : work.requestSeconds);

/** @param {Summary} work */
const waitingText = ({ waiting, waitedSeconds }) => (waiting > 0 ? `${waiting} waiting · ${timeText(waitedSeconds)}` : "");

/**
 * What is wrong with requests and connections, the worst first.
 * @param {Summary & Partial<Connections>} figures
 * @returns {Row[]}
 */
function troubleRows(figures) {
  const { protocols = [], errors, unanswered, unansweredTurns, clientSeconds, retransmittedShare, opened = 0, failed = 0 } = figures;
  const silent = unanswered + unansweredTurns;
  const isHttp = silent < NONE && figures.lastError !== "truncated" && protocols.every((protocol) => protocol.startsWith("http"));
  const share = errorShare(figures);
  const isSilent = silent >= 0.99 * (errors + unansweredTurns);
  const known = errorsText(figures) === "?" ? shareText(share) : errorsText(figures);
  const others = [
    waitingText(figures),
    share === 0 ? "" : isSilent ? shareText(share, "unanswered") : `${known} ${isHttp ? "5xx" : "errors"}`,
    clientSeconds ? `clients wait ${timeText(clientSeconds)}` : "",
    shareText(retransmittedShare ?? 0, "sent again"),
  ];
  const rows = [{ text: shareText(failedShare({ opened, failed }), "failed"), style: "failing" }];
  return [...rows, ...others.map((text) => ({ text, style: "erring" }))].filter(({ text }) => text !== "");
}

const allBytes = ({ sentBytes, receivedBytes }) => sentBytes + receivedBytes;

/**
 * What is wrong with a link: `failing` if connections fail, `erring` if requests do, wait or are delayed by the network, otherwise nothing.
 * @param {Link} link
 */
function troubleOf(link) {
  return link.policies.length > 0 ? "failing" : (troubleRows(link)[0]?.style ?? refusalOf(link)?.style ?? "");
}

/**
 * The policies that refuse the connections of a link, or else those that would if they did not only report; `null` without any.
 * @param {Link} link
 */
function refusalOf({ policies, reporting }) {
  if (policies.length > 0) {
    return { verb: "refused by", policies, style: "failing" };
  }
  return reporting.length > 0 ? { verb: "reported by", policies: reporting, style: "erring" } : null;
}

/**
 * The same in words, or nothing.
 * @param {Link} link
 */
function refusalText(link) {
  const refusal = refusalOf(link);
  return refusal ? `${refusal.verb} ${refusal.policies.join(", ")}` : "";
}

/**
 * The width of a line. It grows with bytes, requests or new connections, whichever says most.
 * @param {Link} link
 */
function widthOf(link) {
  const load = Math.max(allBytes(link) / 5000, link.requests + link.turns, link.opened + link.failed);
  return Math.min(5.5, 1.2 + Math.log10(1 + load));
}

/**
 * The rate and time of a link: of requests or turns where they are counted, else of new connections, else of the open ones.
 * @param {Link} link
 */
function activityText(link) {
  const after = (seconds, name = "") => (seconds ? ` · ${name}${timeText(seconds)}` : "");
  if (workText(link) !== "") {
    return workText(link) + after(workSeconds(link));
  }
  if (link.waiting > 0) {
    return "no responses";
  }
  if (link.open > 0 && link.opened < 0.095 && link.failed < NONE) {
    return `${link.open} open${after(link.rttSeconds, "RTT ")}`;
  }
  // Where all fail, the rate of the attempts says more than a zero.
  const rate = link.opened < NONE ? link.failed : link.opened;
  if (rate < NONE) {
    // Datagrams have no connections.
    const protocols = new Set(link.ports.map((port) => port.split("/")[1]).filter(Boolean));
    const nothing = units.areIncomplete ? "not known" : "quiet";
    return allBytes(link) >= 0.5 ? [...protocols].join(", ") : nothing;
  }
  return rateText(rate, units.areCounts ? " conn." : "") + after(link.connectSeconds);
}

/** The names of protocols. */
const PROTOCOLS = new Map([["http", "HTTP"], ["http2", "HTTP/2"], ["grpc", "gRPC"], ["postgresql", "PostgreSQL"], ["mysql", "MySQL"], ["redis", "Redis"]]);

/** @param {Link} link */
const protocolsText = ({ protocols = [] }) => protocols.map((protocol) => PROTOCOLS.get(protocol) ?? protocol).join(", ");

/**
 * The rows of a link's label: protocols other than HTTP/1, activity, bytes and troubles. The least important ones give way.
 * @param {Link} link
 * @param {number} count the most rows
 * @returns {Row[]}
 */
function figureRows(link, count = LABEL_ROWS) {
  const isUnknown = !hasMostlyTurns(link) && link.unknown >= NONE && errorShare(link) === 0;
  const [protocols, activity, bytes, unknown] = [
    protocolsText(link) === "HTTP" ? "" : protocolsText(link),
    activityText(link),
    allBytes(link) >= 0.5 ? bytesText(allBytes(link)) : "",
    isUnknown ? "errors unknown" : "",
  ].map((text) => ({ text, style: "" }));
  const troubles = troubleRows(link);
  const kept = [activity, ...troubles, unknown, protocols, bytes].filter(({ text }) => text !== "").slice(0, count);
  return [protocols, activity, bytes, unknown, ...troubles].filter((row) => kept.includes(row));
}

/**
 * What is shown of a link that somebody points at.
 * @param {Link} link
 */
function tooltipText(link) {
  const refusal = refusalText(link);
  const roundTrip = link.rttSeconds ? `round trip ${timeText(link.rttSeconds)}` : "";
  return [...figureRows(link, Infinity).map(({ text }) => text), refusal, roundTrip, link.ports.join(", ")].filter((line) => line !== "").join("\n");
}

/** The first part of the id of a vertex, such as `workload`. */
const typeOf = (id) => id.split("/", 1)[0];

const countText = (count, one, many) => (count === 1 ? `1 ${one}` : `${count} ${many}`);

/**
 * Name and description of a vertex.
 * @param {VertexRow} vertex
 */
function wordsFor({ id, kind, name, members }) {
  const pods = countText(members, "pod", "pods");
  switch (typeOf(id)) {
    case "namespace":
      return { name, detail: members > 0 ? countText(members, "workload", "workloads") : "Namespace" };
    case "apiserver":
      return { name: "API server", detail: countText(members, "server", "servers") };
    case "workload":
      return { name, detail: kind === "Pod" ? "Pod" : `${kind || "Workload"} · ${pods}` };
    case "service":
      return { name, detail: id === "service/default/kubernetes" ? "Service" : `Service · ${pods}` };
    case "route":
      return { name, detail: kind };
    case "domain":
      return { name, detail: `Outside · ${countText(members, "address", "addresses")}` };
    case "nodes":
      return { name: "Nodes", detail: countText(members, "node", "nodes") };
    case "pods":
      return { name: "Other pods", detail: `${members} without a name` };
    default:
      return { name: "Outside", detail: countText(members, "address", "addresses") };
  }
}

/**
 * How much of a vertex is on excluded nodes, such as `1 of 2 excluded`; empty if nothing is.
 * @param {VertexRow} vertex
 */
function excludedText({ id, members, excluded = [] }) {
  if (excluded.length === 0) {
    return "";
  }
  return typeOf(id) === "namespace" ? "partly excluded" : `${excluded.length} of ${members} excluded`;
}

/**
 * How many pods of a vertex have requests that fail or wait, such as `1 of 3 pods failing`; empty if none has.
 * @param {VertexRow} vertex
 */
function failingText({ id, members, failing = 0 }) {
  if (failing === 0) {
    return "";
  }
  const ofPods = ["workload", "service", "route"].includes(typeOf(id));
  return ofPods ? `${failing} of ${countText(members, "pod", "pods")} failing` : "";
}

/**
 * Which nodes exclude which, in a few sentences.
 * @param {Exclusion[]} exclusions
 */
function exclusionsText(exclusions = []) {
  const named = exclusions.slice(0, 3).map(({ node, by, since }) => `Backends on ${node} are excluded by ${by} since ${since}.`);
  const more = exclusions.length - named.length;
  return [...named, ...(more > 0 ? [`${countText(more, "more node is", "more nodes are")} excluded.`] : [])].join(" ");
}

/**
 * The same for the nodes of a vertex.
 * @param {VertexRow} vertex
 * @param {Exclusion[]} exclusions
 */
const exclusionsOf = ({ excluded = [] }, exclusions = []) => exclusionsText(exclusions.filter(({ node }) => excluded.includes(node)));

/**
 * A vertex in a table: `shop/web`.
 * @param {VertexRow} vertex
 */
function fullName(vertex) {
  const { name, detail } = wordsFor(vertex);
  const type = { service: "Service ", route: `${vertex.kind} ` }[typeOf(vertex.id)] ?? "";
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
  const ends = groupedBy(links.flatMap(({ from, to, policies = [] }) => [from, to].map((id) => ({ id, policies }))), ({ id }) => id);
  const incoming = groupedBy(graph.links, ({ to }) => to);
  const vertices = graph.vertices.filter(({ id }) => ends.has(id)).map((vertex) => ({
    ...vertex,
    // What is in no namespace is a group of its own.
    group: vertex.namespace || vertex.id,
    policies: [...new Set(ends.get(vertex.id).flatMap(({ policies }) => policies))],
    ports: (incoming.get(vertex.id) ?? []).flatMap(({ ports = [] }) => ports),
  }));
  return { vertices, links, exclusions: graph.exclusions };
}

/**
 * The links from clients to the Services that lead to a vertex.
 * @param {Link[]} links
 * @param {string} id
 */
function linksThroughServices(links, id) {
  const services = new Set(links.filter(({ from, to }) => to === id && typeOf(from) === "service").map(({ from }) => from));
  return links.filter(({ to }) => services.has(to));
}

/** @param {ShownGraph} shown */
const needsFolding = ({ vertices }) =>
  vertices.length > CROWDED.vertices && new Set(vertices.map(({ namespace }) => namespace).filter(Boolean)).size > CROWDED.namespaces;

/**
 * One link with the figures of several.
 * @param {Link[]} links
 * @returns {Link}
 */
function mergedLink(links) {
  const sum = (valueOf) => links.reduce((total, link) => total + valueOf(link), 0);
  const mean = (field, weightOf) =>
    sum((link) => link[field] * weightOf(link)) / sum((link) => (link[field] ? weightOf(link) : 0)) || null;
  const union = (field) => [...new Set(links.flatMap((link) => link[field]))];
  const rates = ["opened", "failed", "retransmitted", "sentBytes", "receivedBytes", "open"];
  rates.push("requests", "errors", "unanswered", "unknown", "turns", "unansweredTurns", "waiting");
  const worst = (field) => Math.max(...links.map((link) => link[field] ?? 0));
  return {
    ...links[0],
    ...Object.fromEntries(rates.map((field) => [field, sum((link) => link[field])])),
    connectSeconds: mean("connectSeconds", (link) => link.opened),
    rttSeconds: mean("rttSeconds", (link) => link.opened + link.open),
    requestSeconds: mean("requestSeconds", (link) => link.requests),
    turnSeconds: mean("turnSeconds", (link) => link.turns),
    waitedSeconds: worst("waitedSeconds"),
    clientSeconds: worst("clientSeconds") || null,
    retransmittedShare: worst("retransmittedShare") || null,
    ports: union("ports"),
    policies: union("policies"),
    reporting: union("reporting"),
    protocols: union("protocols").filter(Boolean),
    idle: Math.min(...links.map(({ idle }) => idle)),
  };
}

/**
 * A graph with one vertex for each folded namespace. The links within it become one to itself.
 * @param {ShownGraph} shown
 * @param {(namespace: string) => boolean} isFolded
 * @returns {ShownGraph}
 */
function foldedGraph(shown, isFolded) {
  const ids = new Map(shown.vertices.map(({ id, namespace }) => [id, namespace && isFolded(namespace) ? `namespace/${namespace}` : id]));
  const vertices = [...groupedBy(shown.vertices, ({ id }) => ids.get(id))].map(([id, inside]) => {
    const members = inside.filter((vertex) => typeOf(vertex.id) === "workload").length;
    const excluded = inside.flatMap((vertex) => vertex.excluded ?? []);
    const name = inside[0].namespace;
    return id === inside[0].id ? inside[0] : { id, group: id, kind: "", namespace: "", name, members, excluded, inside };
  });
  const links = groupedBy(shown.links.map((link) => ({ ...link, from: ids.get(link.from), to: ids.get(link.to) })), linkKey);
  return { ...shown, vertices, links: [...links.values()].map((same) => (same.length > 1 ? mergedLink(same) : same[0])) };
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
    const none = units.areCounts ? "The nodes have no traffic of this period." : "No connections yet. They appear here as soon as pods talk to each other.";
    return isUnknown ? "" : none;
  }
  if (shown.links.length > 0) {
    return `No workload, pod, Service, route object, port or refusing policy matches “${search}”.`;
  }
  const when = units.areCounts ? "in this period" : "at the moment";
  return namespaces === null ? `Only DNS queries ${when}.` : `The chosen namespaces have no connections ${when}.`;
}

/**
 * Whether a vertex matches what was typed into the search field. The name of a pod begins with that of its workload.
 * @param {VertexRow & {policies?: string[], ports?: string[]}} vertex
 * @param {string} search
 */
function matches(vertex, search) {
  const text = [fullName(vertex), vertex.kind, ...(vertex.policies ?? [])].join(" ").toLowerCase();
  const owners = typeOf(vertex.id) === "workload" ? [vertex.name, fullName(vertex)] : [];
  const isPod = (word) => owners.some((name) => word.startsWith(name) && POD_SUFFIX.test(word.slice(name.length)));
  const isPort = (word) => (vertex.ports ?? []).some((port) => [port.toLowerCase(), port.split("/")[0]].includes(word));
  return search.toLowerCase().split(/\s+/).every((word) => text.includes(word) || isPod(word) || isPort(word));
}
