// The table of all links, and the details of the selected vertex.
"use strict";

/**
 * @template Item
 * @typedef {[string, (item: Item) => string, ...unknown[]]} Column its title and its text
 */

/**
 * Columns with figures, from left to right: title, text, and the value by which rows are sorted.
 * @type {[string, (link: Figures) => string, (link: Figures) => number][]}
 */
const FIGURES = [
  ["Connections", (link) => rateText(link.opened), (link) => link.opened],
  ["Failed", (link) => shareText(failedShare(link)) || "–", failedShare],
  ["Time to connect", (link) => timeText(link.connectSeconds), (link) => link.connectSeconds ?? -1],
  ["Round trip", (link) => timeText(link.rttSeconds), (link) => link.rttSeconds ?? -1],
  ["Open", (link) => (units.areCounts ? "–" : String(link.open)), (link) => link.open],
  ["Sent", (link) => bytesText(link.sentBytes), (link) => link.sentBytes],
  ["Received", (link) => bytesText(link.receivedBytes), (link) => link.receivedBytes],
  ["Requests", (link) => workText(link) || "–", (link) => link.requests + link.turns],
  ["Errors", errorsText, errorShare],
  ["Duration", (link) => timeText(workSeconds(link)), (link) => workSeconds(link) ?? -1],
];

/** The columns that fit into the details. What is wrong is written below the name. */
const FEW_FIGURES = FIGURES.filter(([title]) => ["Connections", "Requests", "Errors", "Duration"].includes(title));

/**
 * Those of them that routes have.
 * @type {Column<Summary>[]}
 */
const ROUTE_FIGURES = FEW_FIGURES.slice(1);

/**
 * Those of a pod: the connections that it accepts and opens, and the requests that it serves.
 * @type {Column<Member>[]}
 */
const MEMBER_FIGURES = [
  ["Accepts", ({ server }) => (server ? rateText(server.opened) : "–")],
  ["Opens", ({ client }) => (client ? rateText(client.opened) : "–")],
  ...ROUTE_FIGURES.map(([title, text]) => /** @type {Column<Member>} */ ([title, ({ server }) => (server ? text(server) : "–")])),
];

/**
 * All that is wrong, in one text.
 * @param {Summary & Partial<Connections>} figures
 */
function remarksText(figures) {
  const code = figures.lastError && figures.errors - figures.unanswered >= NONE ? [`last error ${figures.lastError}`] : [];
  return [...troubleRows(figures).map(({ text }) => text), ...code].join(", ");
}

/** @param {Link} link */
const problemsText = (link) => [refusalText(link), link.policies.length > 0 ? "" : remarksText(link)].filter(Boolean).join(", ");

/**
 * A part of a table in the details: a row of figures, and below it one for what is wrong.
 * @param {HTMLElement} name the row's head
 * @param {Column<never>[]} columns
 */
function rowsWithRemarks(name, columns) {
  const remarks = element("td", "remarks");
  remarks.colSpan = columns.length + 1;
  return element("tbody", "", [element("tr", "", [name, ...figureCells(columns)]), element("tr", "", [remarks])]);
}

/**
 * Fills these rows, and returns the head.
 * @template Item
 * @param {HTMLTableSectionElement} part
 * @param {Column<Item>[]} columns
 * @param {Item} figures
 * @param {string} remarks
 */
function updateRows({ rows }, columns, figures, remarks) {
  const [name, ...cells] = rows[0].cells;
  updateFigures(cells, columns, figures);
  setText(rows[1].firstChild, remarks);
  rows[1].hidden = remarks === "";
  return name;
}

function plainHead() {
  const cell = element("th");
  cell.scope = "row";
  return cell;
}

/** A row's head: the name of a vertex, which selects it. */
function nameCell(select) {
  const button = element("button", "name");
  button.type = "button";
  button.addEventListener("click", () => select(button.dataset.id));
  const cell = element("th", "", [button, Object.assign(element("span", "through"), { hidden: true }), element("span", "exclusion")]);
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

/**
 * Shows a table of the details: its head, and a part for each item.
 * @template Item
 * @param {string} id
 * @param {string} title that of the first column
 * @param {Column<never>[]} columns
 * @param {Map<string, Item>} items by their keys
 * @param {() => HTMLElement} createHead
 * @param {(part: HTMLTableSectionElement, item: Item) => void} update
 */
function showSmallTable(id, title, columns, items, createHead, update) {
  const head = () => {
    const cells = [title, ...columns.map(([name]) => name)].map((name) => Object.assign(element("th", "", [name]), { scope: "col" }));
    return element("thead", "", [element("tr", "", cells)]);
  };
  const create = (key) => (key === "" ? head() : rowsWithRemarks(createHead(), columns));
  showItems(byId(id), ["", ...items.keys()], (key) => key, create, (part, key) => items.has(key) && update(part, items.get(key)));
  byId(id).classList.toggle("without-rows", items.size === 0);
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
    Problems: problemsText,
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
      element("tr", "", [nameCell(select), nameCell(select), element("td"), ...figureCells(FIGURES), element("td", "remarks")]);
    showItems(byId("link-rows"), sorted, linkKey, create, (row, link) => {
      const [from, to, port, ...figures] = row.children;
      updateName(from, link.client);
      updateName(to, link.server);
      setText(port, link.ports.join(", "));
      updateFigures(figures, FIGURES, link);
      setText(row.lastChild, problemsText(link));
      row.classList.toggle("failing", troubleOf(link) === "failing");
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
  /** @type {string | undefined} */
  let shownId;

  /**
   * Shows the links to other vertices.
   * @param {string} id
   * @param {Link[]} links
   * @param {"from" | "to"} other the field with their ids
   * @param {Map<string, VertexRow>} byName
   * @param {Link[]} indirect further links, which end at a Service
   */
  function showLinks(id, links, other, byName, indirect = []) {
    const items = new Map([...links, ...indirect].map((link) => [linkKey(link), link]));
    showSmallTable(id, other === "to" ? "To" : "From", FEW_FIGURES, items, () => nameCell(select), (part, link) => {
      const head = updateRows(part, FEW_FIGURES, link, remarksText(link));
      updateName(head, byName.get(link[other]));
      showText(head.children[1], indirect.includes(link) ? `through ${fullName(byName.get(link.to))}` : "");
    });
  }

  /**
   * @template {{name: string}} Item
   * @param {Item[]} items
   */
  const byNames = (items = []) => new Map([...items].sort((a, b) => compare(a.name, b.name)).map((item) => [item.name, item]));

  /** @param {number} count */
  const moreText = (count) => (count > 0 ? `and ${count} more, which have less to do` : "");

  /** @param {Selected | undefined} selected */
  function showMembers(selected) {
    showSmallTable("members", "Name", MEMBER_FIGURES, byNames(selected?.members), plainHead, (part, member) => {
      const { name, excluded, client, server } = member;
      const own = client && remarksText(client) && `its own calls: ${remarksText(client)}`;
      const remarks = [server && remarksText(server), own].filter(Boolean).join("; ");
      const head = updateRows(part, MEMBER_FIGURES, member, remarks);
      head.classList.toggle("exclusion", excluded);
      setText(head, excluded ? `${name} (excluded)` : name);
    });
    showText(byId("members-more"), moreText(selected?.more));
  }

  /** @param {Selected | undefined} selected */
  function showRoutes(selected) {
    const routes = byNames(selected?.routes?.map((route) => ({ ...route, name: route.name || "other" })));
    byId("routes-part").hidden = routes.size === 0;
    showSmallTable("routes", "Route", ROUTE_FIGURES, routes, plainHead, (part, route) => {
      setText(updateRows(part, ROUTE_FIGURES, route, remarksText(route)), route.name);
    });
    showText(byId("routes-more"), moreText(selected?.moreRoutes));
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
     * @param {ShownVertex | undefined} vertex
     * @param {ShownGraph} shown
     * @param {Selected | undefined} selected what the server says about it; missing until its next answer
     */
    show(vertex, { vertices, links, exclusions }, selected) {
      byId("details").hidden = vertex === undefined;
      if (vertex?.id !== shownId) {
        shownId = vertex?.id;
        byId("details").scrollTop = 0;
      }
      if (vertex === undefined) {
        return;
      }
      const byName = new Map(vertices.map((one) => [one.id, one]));
      const { name, detail } = wordsFor(vertex);
      setText(byId("details-title"), name);
      setText(byId("details-kind"), vertex.namespace ? `${detail}, namespace ${vertex.namespace}` : detail);
      showText(byId("details-exclusions"), exclusionsOf(vertex, exclusions));
      showText(byId("details-dns"), dnsText(selected));
      showText(byId("details-policies"), vertex.policies.length > 0 ? `Connections are refused by ${vertex.policies.join(", ")}` : "");
      showLinks("calls", links.filter(({ from }) => from === vertex.id), "to", byName);
      showLinks("callers", links.filter(({ to }) => to === vertex.id), "from", byName, linksThroughServices(links, vertex.id));
      const titles = { apiserver: "Servers", nodes: "Nodes", pods: "Addresses", outside: "Addresses", domain: "Addresses" };
      setText(byId("members-title"), titles[typeOf(vertex.id)] ?? "Pods");
      showMembers(selected);
      byId("members").classList.toggle("unknown", vertex.members > 0);
      showRoutes(selected);
      const hasPods = ["workload", "service"].includes(typeOf(vertex.id)) && vertex.members > 0;
      const isCounted = selected?.counted || selected?.members.some(({ server }) => server?.requests > 0);
      byId("details-uncounted").hidden = !hasPods || selected === undefined || isCounted;
    },
  };
}
