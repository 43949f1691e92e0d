// Asks the server for data while the page is visible, and connects the controls with what is shown. The address has the state
// of the controls, so that a page can be loaded again or kept as a bookmark.
"use strict";

/** Milliseconds between two requests. */
const INTERVAL = 2000;

/** Milliseconds after which the figures count as old while a request has no answer. */
const PATIENCE = 6000;

/** The shortest time line that has room for a period. */
const spanFor = (period) => Object.keys(SPANS).find((span) => period === null || SPANS[span] >= period.until - period.from) ?? "week";

function stateOfAddress() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  const [from, until] = ["from", "until"].map((name) => Math.floor(Date.parse(parameters.get(name) ?? "") / 1000));
  const period = from >= 0 && from < until ? { from, until } : null;
  const span = parameters.get("span") ?? "";
  return {
    /** @type {Period | null} The past time that the map shows. */
    period,
    /** The length of the time line. */
    span: Object.hasOwn(SPANS, span) ? span : spanFor(period),
    search: parameters.get("search") ?? "",
    /** The namespaces to show, or null for all. */
    namespaces: parameters.has("namespaces") ? new Set(parameters.get("namespaces").split(",")) : null,
    dns: parameters.has("dns"),
    /** Whether namespaces are folded, except the chosen ones: `all`, `none`, or empty until the map is crowded. */
    fold: parameters.get("fold") ?? "",
    /** The namespaces for which the opposite holds. */
    except: new Set(parameters.get("except")?.split(",")),
    selected: parameters.get("selected") ?? "",
    isTable: parameters.get("view") === "table",
  };
}

let state = stateOfAddress();

/** @type {Graph | null} The last response of the server. */
let data = null;
/** When it came. */
let receivedAt = new Date();
let timer = 0;
/** Counts requests: an answer that a later one has overtaken is ignored. */
let requests = 0;

const scene = createScene(select, toggleNamespace);
const linkTable = createLinkTable(select);
const details = createDetails(select);
const timeline = createTimeline(showPeriod);
const why = createWhy();

/** Writes the state into the address. The browser's Back button undoes a step. */
function keepState(isStep = true) {
  const values = {
    search: state.search,
    namespaces: [...(state.namespaces ?? [])].join(","),
    dns: state.dns ? "1" : "",
    fold: state.fold,
    except: [...state.except].join(","),
    selected: state.selected,
    view: state.isTable ? "table" : "",
    from: state.period ? isoText(state.period.from) : "",
    until: state.period ? isoText(state.period.until) : "",
    span: state.span === spanFor(state.period) ? "" : state.span,
  };
  const kept = Object.entries(values).filter(([, value]) => value !== "");
  const address = String(new URLSearchParams(kept));
  if (address !== location.hash.slice(1)) {
    history[isStep ? "pushState" : "replaceState"](null, "", `#${address}`);
  }
}

/**
 * Shows a past period, or the present. The time line then has shorter points, down to minutes.
 * @param {Period | null} period
 */
function showPeriod(period) {
  Object.assign(state, { period, span: spanFor(period) });
  keepState();
  refresh();
}

/** Shows the view that the address names. */
function followAddress() {
  state = stateOfAddress();
  inputById("search").value = state.search;
  inputById("dns").checked = state.dns;
  scene.select(state.selected);
  draw(true);
  refresh();
}

const isFolded = (namespace) => (state.fold === "all" && !state.namespaces?.has(namespace)) !== state.except.has(namespace);

/** Shows the data again. `isNew` places everything anew. */
function draw(isNew = false) {
  byId("map").hidden = state.isTable;
  byId("table").hidden = !state.isTable;
  setAttributes(byId("show-map"), { "aria-pressed": !state.isTable });
  setAttributes(byId("show-table"), { "aria-pressed": state.isTable });
  for (const span of Object.keys(SPANS)) {
    setAttributes(byId(`span-${span}`), { "aria-pressed": span === state.span });
  }
  if (data === null) {
    return;
  }
  units.areCounts = typeof data.period === "string";
  units.areIncomplete = Boolean(data.error) || data.problems.length > 0;
  const shown = shownGraph(data, state);
  // A filter hides boxes, and leaves the facts about the selected one as they are.
  const whole = shownGraph(data, { ...state, namespaces: null });
  const selected = whole.vertices.find(({ id }) => id === state.selected);
  details.show(selected, whole, data.selected?.id === state.selected ? data.selected : undefined);
  timeline.follow(selected, state);
  why.follow(selected, state.period);
  let count = shown.vertices.filter((vertex) => matches(vertex, state.search)).length;
  if (state.isTable) {
    count = linkTable.show(shown, state.search);
  } else {
    if (state.fold === "" && needsFolding(shown)) {
      state.fold = "all";
      state.except.clear();
    }
    // The selected vertex is always in the picture.
    const folded = foldedGraph(shown, (namespace) => isFolded(namespace) && namespace !== selected?.namespace);
    scene.show(folded, state.search, isNew);
    setText(byId("fold"), state.fold === "all" ? "Unfold all" : "Fold all");
  }
  showText(byId("empty"), count > 0 ? "" : emptyText(data, shown, state));
  showNamespaces();
}

/** Folds or unfolds a namespace. The focus goes to the button that undoes it. */
function toggleNamespace(namespace) {
  const folds = byId("titles").querySelector(`[data-namespace="${CSS.escape(namespace)}"]`) !== null;
  if (isFolded(namespace) !== folds && !state.except.delete(namespace)) {
    state.except.add(namespace);
  }
  showFolding();
  const buttons = [...byId("scene").querySelectorAll("button")];
  buttons.find(({ dataset }) => dataset.namespace === namespace || dataset.id === `namespace/${namespace}`)?.focus();
}

/** Places everything anew, without a selection, which would keep its namespace unfolded. */
function showFolding() {
  state.selected = "";
  scene.select("");
  keepState();
  draw(true);
}

/** Selects a vertex, or nothing. If keys have chosen it, the focus goes to its details. */
function select(id) {
  const isByKey = document.activeElement.matches("main button:focus-visible");
  state.selected = id;
  scene.select(id);
  keepState();
  draw();
  // The details may cover it.
  if (!state.isTable && scene.isFitted()) {
    scene.refit();
  } else {
    scene.reveal(id, 0);
  }
  if (isByKey && id !== "") {
    byId("details-title").focus();
  }
  // The pods behind it come with the next answer.
  refresh();
}

/** Closes the details. If they have the focus, it returns to the vertex, or to its name in the table. */
function closeDetails() {
  const id = state.selected;
  if (id === "") {
    return;
  }
  const hasFocus = byId("details").contains(document.activeElement);
  select("");
  if (hasFocus) {
    const buttons = byId(state.isTable ? "link-rows" : "vertices").querySelectorAll("button");
    [...buttons].find(({ dataset }) => dataset.id === id)?.focus();
  }
}

function showNamespaces() {
  const names = new Set([...data.vertices.map(({ namespace }) => namespace), ...(state.namespaces ?? [])]);
  names.delete("");
  const create = (name) => {
    const box = element("input");
    box.type = "checkbox";
    box.addEventListener("change", () => {
      const chosen = new Set(state.namespaces ?? []);
      chosen[box.checked ? "add" : "delete"](name);
      chooseNamespaces(chosen.size > 0 ? chosen : null);
    });
    return element("label", "", [box, " ", name]);
  };
  showItems(byId("namespaces"), [...names].sort(compare), (name) => name, create, (label, name) => {
    label.querySelector("input").checked = state.namespaces?.has(name) ?? false;
  });
  inputById("all-namespaces").checked = state.namespaces === null;
  const chosen = [...(state.namespaces ?? [])];
  const text = chosen.length === 1 ? chosen[0] : `${chosen.length} namespaces`;
  setText(byId("namespace-summary"), chosen.length === 0 ? "All namespaces" : text);
}

function chooseNamespaces(namespaces) {
  state.namespaces = namespaces;
  state.fold = "";
  state.except.clear();
  keepState();
  draw(true);
}

/** Says what is wrong with the connection to the cluster, and how much of it the page shows. */
function showState() {
  const { nodes, problems, error, omitted } = data;
  const named = problems.slice(0, 3).map(({ node, message }) => `${node}: ${message}`);
  const more = problems.length > named.length ? [`and ${problems.length - named.length} more`] : [];
  const silent = problems.length === nodes ? "No node answers" : `${countText(problems.length, "node does", "nodes do")} not answer`;
  const problem = problems.length > 0 ? `${silent}. ${[...named, ...more].join("; ")}` : "";
  showText(byId("problem"), error ? `The connection to the cluster is broken. ${error}` : problem);
  byId("period").hidden = typeof data.period !== "string";
  setText(byId("period-text"), data.period ? `The map shows the counts ${data.period}.` : "The nodes have no figures of this period.");
  showText(byId("notes"), (data.notes ?? []).join(" "));
  showText(byId("exclusions"), exclusionsText(data.exclusions));
  const missing = omitted >= NONE ? `, ${perSecondText(omitted)} not shown because the table of a node is full` : "";
  setText(byId("state"), countText(nodes - problems.length, "node", "nodes") + missing);
}

/** Marks the figures as old. */
function showSilence(advice) {
  const age = data === null ? "" : ` The figures are from ${receivedAt.toLocaleTimeString()}.`;
  showText(byId("problem"), `“kubectl skep map” does not answer. ${advice}${age}`);
  document.body.classList.add("stale");
}

async function refresh() {
  clearTimeout(timer);
  requests += 1;
  const request = requests;
  const query = new URLSearchParams({ selected: state.selected, ...periodQuery(state.period) });
  const response = fetch(`traffic?${query}`, { signal: AbortSignal.timeout(5 * PATIENCE) });
  const late = setTimeout(() => request === requests && showSilence("It still waits for the cluster, or hangs."), PATIENCE);
  const answer = await response.then((one) => one.json()).catch(() => null);
  clearTimeout(late);
  if (request !== requests) {
    return;
  }
  // A hidden page needs no data, and the cluster is not asked for it.
  if (!document.hidden) {
    timer = setTimeout(refresh, INTERVAL);
  }
  if (answer === null) {
    showSilence("Start it again, and open the address that it prints.");
    return;
  }
  // Another time has other boxes.
  const isOtherTime = data !== null && (data.period ?? null) !== (answer.period ?? null);
  [data, receivedAt] = [answer, new Date()];
  document.body.classList.remove("stale");
  showState();
  draw(isOtherTime && scene.isFitted());
}

document.addEventListener("visibilitychange", () => {
  if (!document.hidden) {
    refresh();
  }
});

for (const [id, isTable] of Object.entries({ "show-map": false, "show-table": true })) {
  byId(id).addEventListener("click", () => {
    state.isTable = isTable;
    keepState();
    // The window or the namespaces may have changed while the map was hidden.
    draw(scene.isFitted());
  });
}

for (const span of Object.keys(SPANS)) {
  byId(`span-${span}`).addEventListener("click", () => {
    state.span = span;
    keepState();
    draw();
  });
}
byId("present").addEventListener("click", () => showPeriod(null));

const search = inputById("search");
function searchFor(text) {
  [state.search, search.value] = [text, text];
  keepState(false);
  draw();
}
search.addEventListener("input", () => searchFor(search.value));
search.addEventListener("keydown", (event) => {
  if (event.key === "Escape") {
    event.preventDefault();
    if (state.search === "") {
      closeDetails();
      search.blur();
    }
    searchFor("");
  } else if (event.key === "Enter" && data !== null) {
    const found = shownGraph(data, state).vertices.filter((vertex) => matches(vertex, state.search));
    // Enter goes from match to match.
    const next = found[(found.findIndex(({ id }) => id === state.selected) + 1) % found.length];
    if (next) {
      select(next.id);
      scene.reveal(next.id);
    }
  }
});

const menu = /** @type {HTMLDetailsElement} */ (byId("namespace-menu"));
document.addEventListener("click", (event) => {
  if (!menu.contains(targetOf(event))) {
    menu.open = false;
  }
});
menu.addEventListener("focusout", ({ relatedTarget }) => {
  if (relatedTarget instanceof Node && !menu.contains(relatedTarget)) {
    menu.open = false;
  }
});
byId("all-namespaces").addEventListener("change", () => chooseNamespaces(null));
byId("dns").addEventListener("change", () => {
  state.dns = inputById("dns").checked;
  keepState();
  draw(true);
});

byId("zoom-in").addEventListener("click", () => scene.zoom(1.4));
byId("zoom-out").addEventListener("click", () => scene.zoom(1 / 1.4));
byId("fit").addEventListener("click", () => scene.fit());
byId("arrange").addEventListener("click", () => draw(true));
byId("fold").addEventListener("click", () => {
  state.fold = state.fold === "all" ? "none" : "all";
  state.except.clear();
  showFolding();
});
let resizing = 0;
window.addEventListener("resize", () => {
  clearTimeout(resizing);
  resizing = setTimeout(() => draw(scene.isFitted()), 200);
});
byId("close").addEventListener("click", closeDetails);

function closeMenu() {
  menu.open = false;
  byId("namespace-summary").focus();
}

document.addEventListener("keydown", (event) => {
  if (event.target === search || event.ctrlKey || event.metaKey || event.altKey) {
    return;
  }
  const ofMap = {
    "+": () => scene.zoom(1.4),
    "-": () => scene.zoom(1 / 1.4),
    0: () => scene.fit(),
  };
  const actions = {
    Escape: menu.open ? closeMenu : closeDetails,
    "/": () => search.focus(),
    ...(state.isTable ? {} : ofMap),
  };
  if (Object.hasOwn(actions, event.key)) {
    event.preventDefault();
    actions[event.key]();
  }
});

// The first click of a double click moves the map, so the second one would hit something else.
let hasClickedVertex = false;
document.addEventListener(
  "click",
  (event) => {
    if (event.detail <= 1) {
      hasClickedVertex = targetOf(event).closest(".vertex") !== null;
    } else if (hasClickedVertex) {
      event.stopPropagation();
    }
  },
  { capture: true },
);

window.addEventListener("hashchange", followAddress);
followAddress();
