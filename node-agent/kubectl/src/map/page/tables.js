// The table of all links, and the details of the selected vertex.
"use strict";

/**
 * Columns with figures, from left to right: title, text, and the value by which rows are sorted.
 * @type {[string, (link: Figures) => string, (link: Figures) => number][]}
 */
const FIGURES = [
  ["Connections", (link) => rateText(link.opened), (link) => link.opened],
  ["Failed", (link) => shareText(failedShare(link)) || "–", failedShare],
  ["Time to connect", (link) => timeText(link.connectSeconds), (link) => link.connectSeconds ?? -1],
  ["Round trip", (link) => timeText(link.rttSeconds), (link) => link.rttSeconds ?? -1],
  ["Open", (link) => String(link.open), (link) => link.open],
  ["Sent", (link) => bytesText(link.sentBytes), (link) => link.sentBytes],
  ["Received", (link) => bytesText(link.receivedBytes), (link) => link.receivedBytes],
  ["Requests", (link) => (link.requests >= NONE ? rateText(link.requests) : "–"), (link) => link.requests],
  ["Errors", (link) => shareText(errorShare(link)) || "–", errorShare],
  ["Duration", (link) => timeText(link.requestSeconds), (link) => link.requestSeconds ?? -1],
];

/** The columns that fit into the details. */
const FEW_FIGURES = FIGURES.filter(([title]) => ["Connections", "Failed", "Round trip", "Requests"].includes(title));

/** A row's head: the name of a vertex, which selects it. */
function nameCell(select) {
  const button = element("button", "name");
  button.type = "button";
  button.addEventListener("click", () => select(button.dataset.id));
  const cell = element("th", "", [button, element("span", "exclusion")]);
  cell.scope = "row";
  return cell;
}

function updateName(cell, vertex) {
  setText(cell.firstChild, fullName(vertex));
  showText(cell.lastChild, excludedText(vertex));
  cell.firstChild.dataset.id = vertex.id;
}

function figureCells(columns) {
  return columns.map(() => element("td", "figure"));
}

function updateFigures(cells, columns, figures) {
  columns.forEach(([, text], index) => setText(cells[index], text(figures)));
}

/** The head of a small table. */
function showHead(head, titles) {
  const cells = titles.map((title) => {
    const cell = element("th", "", [title]);
    cell.scope = "col";
    return cell;
  });
  head.replaceChildren(element("tr", "", cells));
}

/**
 * The table of all links.
 * @param {(id: string) => void} select called when the user chooses a vertex
 */
function createLinkTable(select) {
  const value = {
    From: (link) => fullName(link.client),
    To: (link) => fullName(link.server),
    Port: (link) => link.ports.join(", "),
    ...Object.fromEntries(FIGURES.map(([title, , sortedBy]) => [title, sortedBy])),
    "Refused by": (link) => link.policies.join(", "),
  };
  // By names, since rows that are sorted by figures change their places all the time.
  let order = { title: "From", isDescending: false };
  let rows = [];

  const heads = Object.keys(value).map((title) => {
    const button = element("button", "", [title]);
    button.type = "button";
    button.addEventListener("click", () => {
      // Figures are interesting when they are large, names begin with A.
      const isFigure = FIGURES.some(([figure]) => figure === title);
      order = { title, isDescending: order.title === title ? !order.isDescending : isFigure };
      draw();
    });
    const cell = element("th", "", [button]);
    cell.scope = "col";
    return cell;
  });
  byId("link-head").append(...heads);

  function draw() {
    const of = value[order.title];
    const direction = order.isDescending ? -1 : 1;
    const sorted = [...rows].sort((a, b) => direction * compare(of(a), of(b)) || compare(linkKey(a), linkKey(b)));
    for (const cell of heads) {
      const sort = order.isDescending ? "descending" : "ascending";
      setAttributes(cell, { "aria-sort": cell.textContent === order.title ? sort : "none" });
    }
    const create = () =>
      element("tr", "", [nameCell(select), nameCell(select), element("td"), ...figureCells(FIGURES), element("td", "policies")]);
    showItems(byId("link-rows"), sorted, linkKey, create, (row, link) => {
      const [from, to, port, ...figures] = row.children;
      updateName(from, link.client);
      updateName(to, link.server);
      setText(port, link.ports.join(", "));
      updateFigures(figures, FIGURES, link);
      setText(row.lastChild, link.policies.join(", "));
      row.classList.toggle("failing", failedShare(link) > 0);
    });
  }

  return {
    /** Shows the links of a graph with a side that matches what was typed into the search field. Returns their number. */
    show({ vertices, links }, search) {
      const byName = new Map(vertices.map((vertex) => [vertex.id, vertex]));
      const withEnds = links.map((link) => ({ ...link, client: byName.get(link.from), server: byName.get(link.to) }));
      rows = withEnds.filter(({ client, server }) => matches(client, search) || matches(server, search));
      draw();
      return rows.length;
    },
  };
}

/**
 * The details of the selected vertex.
 * @param {(id: string) => void} select called when the user chooses another vertex
 */
function createDetails(select) {
  for (const [head, title] of [["calls-head", "To"], ["callers-head", "From"]]) {
    showHead(byId(head), [title, ...FEW_FIGURES.map(([figure]) => figure)]);
  }
  showHead(byId("members-head"), ["Name", "Accepts", "Opens", "Failed"]);

  /** Shows the links to other vertices. `other` is the field with their ids. */
  function showLinks(body, links, other, byName) {
    const create = () => element("tr", "", [nameCell(select), ...figureCells(FEW_FIGURES)]);
    showItems(body, links, linkKey, create, (row, link) => {
      const [name, ...figures] = row.children;
      updateName(name, byName.get(link[other]));
      updateFigures(figures, FEW_FIGURES, link);
    });
    body.parentElement.classList.toggle("without-rows", links.length === 0);
  }

  /** @param {Selected | undefined} selected */
  function showMembers(selected) {
    const create = () => {
      const name = element("th");
      name.scope = "row";
      return element("tr", "", [name, ...figureCells([0, 1, 2])]);
    };
    const members = [...(selected?.members ?? [])].sort((a, b) => compare(a.name, b.name));
    showItems(byId("members"), members, ({ name }) => name, create, (row, { name, excluded, client, server }) => {
      const both = { opened: 0, failed: 0 };
      for (const figures of [client, server].filter((one) => one !== null)) {
        both.opened += figures.opened;
        both.failed += figures.failed;
      }
      row.firstElementChild.classList.toggle("exclusion", excluded);
      const texts = [excluded ? `${name} (excluded)` : name, server ? rateText(server.opened) : "–", client ? rateText(client.opened) : "–"];
      [...texts, shareText(failedShare(both)) || "–"].forEach((text, index) => setText(row.children[index], text));
    });
    byId("members").parentElement.classList.toggle("without-rows", selected?.members.length === 0);
    showText(byId("members-more"), selected?.more > 0 ? `and ${selected.more} more, which have less to do` : "");
  }

  /** @param {Selected | undefined} selected */
  function dnsText(selected) {
    const codes = Object.entries(selected?.dns ?? {}).filter(([, rate]) => rate >= NONE);
    if (codes.length === 0) {
      return "";
    }
    const rates = codes.map(([code, rate]) => `${code} ${rateText(rate)}`).join(", ");
    return `DNS: ${rates}; ${timeText(selected.dnsSeconds)} until the answer`;
  }

  return {
    /**
     * Shows a vertex of the graph, or nothing.
     * @param {VertexRow | undefined} vertex
     * @param {ShownGraph} shown
     * @param {Selected | undefined} selected what the server says about it; missing until its next answer
     */
    show(vertex, { vertices, links, exclusions }, selected) {
      byId("details").hidden = vertex === undefined;
      if (vertex === undefined) {
        return;
      }
      const byName = new Map(vertices.map((one) => [one.id, one]));
      const { name, detail } = wordsFor(vertex);
      setText(byId("details-title"), name);
      setText(byId("details-kind"), vertex.namespace ? `${detail}, namespace ${vertex.namespace}` : detail);
      showText(byId("details-exclusions"), exclusionsOf(vertex, exclusions));
      showText(byId("details-dns"), dnsText(selected));
      const policies = new Set(links.filter(({ from, to }) => from === vertex.id || to === vertex.id).flatMap((link) => link.policies));
      showText(byId("details-policies"), policies.size > 0 ? `Connections are refused by ${[...policies].join(", ")}` : "");
      showLinks(byId("calls"), links.filter(({ from }) => from === vertex.id), "to", byName);
      showLinks(byId("callers"), links.filter(({ to }) => to === vertex.id), "from", byName);
      const titles = { apiserver: "Servers", nodes: "Nodes", pods: "Addresses", outside: "Addresses", domain: "Addresses" };
      setText(byId("members-title"), titles[typeOf(vertex.id)] ?? "Pods");
      showMembers(selected);
    },
  };
}
