// Draws the map, and moves and scales it.
"use strict";

/** Limits of the scale. */
const SCALES = [0.03, 2.5];

/** Scales below which labels of links, and names of vertices, are hidden because they would be too small. */
const LEGIBLE = { labels: 0.6, names: 0.4 };

/** Distance in pixels from which a pressed pointer moves the map. */
const DRAG = 4;

const ARROWS = { ArrowRight: [1, 0], ArrowLeft: [-1, 0], ArrowDown: [0, 1], ArrowUp: [0, -1] };

/** Pixels around the fitted picture; the controls are below it. */
const MARGIN = { side: 12, top: 14, bottom: 48 };

/** The font size of a label, and the width that its rows may have. A longer row gets a smaller font. */
const LABEL_TEXT = { size: 12, width: SIZES.label.width - 6 };

const ruler = document.createElement("canvas").getContext("2d");

const letterWidths = new Map();

/** The width of a text, without kerning. The fonts are those of map.css. */
function textWidth(font, text) {
  const widths = letterWidths.get(font) ?? letterWidths.set(font, new Map()).get(font);
  let width = 0;
  for (const letter of text) {
    if (!widths.has(letter)) {
      ruler.font = `${font} system-ui, sans-serif`;
      widths.set(letter, ruler.measureText(letter).width);
    }
    width += widths.get(letter);
  }
  return width;
}

const fitting = (font, width) => (text) => textWidth(font, text) <= width;

/**
 * The rows of a link's label, each with its class.
 * @param {Link} link
 */
function labelRows(link) {
  const refusal = refusalOf(link);
  // What fails now comes before what would.
  if (!refusal || (link.policies.length === 0 && troubleRows(link).length > 0)) {
    return figureRows(link);
  }
  const { verb, policies, style } = refusal;
  const more = policies.length > 1 ? ` +${policies.length - 1}` : "";
  const name = shortName(policies[0].split("/").at(-1) + more, [], 2, fitting("12px", LABEL_TEXT.width));
  return [verb, ...name].map((text) => ({ text, style }));
}

/**
 * The map in the page.
 * @param {(id: string) => void} select called when the user chooses a vertex
 * @param {(namespace: string) => void} toggle called when the user folds or unfolds a namespace
 */
function createScene(select, toggle) {
  const [map, scene] = [byId("map"), byId("scene")];
  const view = { x: 0, y: 0, scale: 1 };
  /** @type {ShownGraph} */
  let graph = { vertices: [], links: [] };
  let layout = layOut(graph, { width: 1, height: 1 }, null);
  let [routes, places, names] = [new Map(), new Map(), new Map()];
  /** What the places of the labels depend on. */
  let labelSignature = "";
  let [selected, hovered] = ["", ""];
  /** The vertex that the Tab key reaches; arrow keys lead to the others. */
  let reachable = "";
  let hasDragged = false;
  /** Whether the user has left the view as it was fitted. */
  let isFitted = true;

  scene.style.setProperty("--vertex-width", `${SIZES.vertex.width}px`);
  scene.style.setProperty("--vertex-height", `${SIZES.vertex.height}px`);

  function move(x, y, scale) {
    Object.assign(view, { x, y, scale });
    isFitted = false;
    scene.style.transform = `translate(${x}px, ${y}px) scale(${scale})`;
    scene.style.setProperty("--scale", scale);
    scene.classList.toggle("without-labels", scale < LEGIBLE.labels);
    scene.classList.toggle("without-names", scale < LEGIBLE.names);
  }

  /** Scales around a point of the map, or around its center. */
  function zoom(factor, x = map.clientWidth / 2, y = map.clientHeight / 2) {
    const scale = Math.min(SCALES[1], Math.max(SCALES[0], view.scale * factor));
    const ratio = scale / view.scale;
    move(x - (x - view.x) * ratio, y - (y - view.y) * ratio, scale);
  }

  /** The pixels that the fitted picture may use. */
  const area = () => ({
    width: Math.max(200, map.clientWidth - 2 * MARGIN.side),
    height: Math.max(200, map.clientHeight - MARGIN.top - MARGIN.bottom),
  });

  /** Shows everything. */
  function fit() {
    const { width, height } = area();
    const turns = [...routes.values()].flat().map((curve) => pointOn(curve, 0.5));
    const all = boundsOf([...layout.boxes.values(), ...layout.frames.values(), ...places.values(), ...turns]);
    const scale = Math.min(1.25, Math.max(SCALES[0], Math.min(width / all.width, height / all.height)));
    const [x, y] = [all.x + all.width / 2, all.y + all.height / 2];
    move(MARGIN.side + width / 2 - x * scale, MARGIN.top + height / 2 - y * scale, scale);
    isFitted = true;
  }

  /** Moves a vertex into view if it is outside, or smaller than at this scale. */
  function reveal(id, smallest = LEGIBLE.labels) {
    const box = layout.boxes.get(id);
    if (!box || map.clientWidth === 0) {
      return;
    }
    const scale = Math.max(view.scale, smallest);
    const [x, y] = [box.x * view.scale + view.x, box.y * view.scale + view.y];
    const isInside =
      x >= 0 && y >= 0 && x + box.width * scale <= map.clientWidth && y + box.height * scale <= map.clientHeight;
    if (!isInside || scale !== view.scale) {
      const center = [box.x + box.width / 2, box.y + box.height / 2];
      move(map.clientWidth / 2 - center[0] * scale, map.clientHeight / 2 - center[1] * scale, scale);
    }
  }

  /** Shows everything, unless the selected vertex would be too small to be read. */
  function refit() {
    fit();
    reveal(selected);
    isFitted = true;
  }

  /** Emphasizes the links of the selected vertex, or of the one below the pointer, and those that reach it through a Service. */
  function emphasize() {
    const focus = layout.boxes.has(hovered) ? hovered : selected;
    const indirect = new Set(linksThroughServices(graph.links, focus).map(linkKey));
    const near = new Set([focus]);
    for (const node of [...childrenOf("links"), ...childrenOf("labels")]) {
      const { from, to } = node.dataset;
      const isNear = from === focus || to === focus || indirect.has(linkKey({ from, to }));
      node.classList.toggle("near", isNear);
      if (isNear) {
        near.add(from).add(to);
      }
    }
    scene.classList.toggle("hovered", layout.boxes.has(hovered));
    scene.classList.toggle("focused", layout.boxes.has(selected));
    for (const node of childrenOf("vertices")) {
      node.classList.toggle("near", near.has(node.dataset.id));
      const isFolded = typeOf(node.dataset.id) === "namespace";
      setAttributes(node, isFolded ? { "aria-expanded": false } : { "aria-pressed": node.dataset.id === selected });
    }
  }

  /** Calls `action` for a click that does not end a drag. */
  function onClick(node, action) {
    node.addEventListener("click", (event) => {
      // Keys have no details.
      if (!hasDragged || event.detail === 0) {
        action();
      }
    });
  }

  function createVertex({ id, name, inside }) {
    const node = element("button", `vertex ${typeOf(id)}`, [element("span", "name"), element("span", "detail")]);
    node.type = "button";
    node.dataset.id = id;
    onClick(node, () => (inside ? toggle(name) : select(id)));
    node.addEventListener("pointerenter", () => hover(id));
    node.addEventListener("pointerleave", () => hover(""));
    node.addEventListener("focus", () => {
      reach(id);
      if (node.matches(":focus-visible")) {
        reveal(id);
      }
    });
    return node;
  }

  function hover(id) {
    hovered = id;
    emphasize();
  }

  function reach(id) {
    reachable = id;
    for (const node of childrenOf("vertices")) {
      setAttributes(node, { tabindex: node.dataset.id === id ? 0 : -1 });
    }
  }

  function updateVertex(node, vertex, search, { life, calls, called, trouble }) {
    const { name, detail } = wordsFor(vertex);
    const [nameNode, detailNode] = node.children;
    setText(nameNode, names.get(vertex.id));
    setText(detailNode, excludedText(vertex) || failingText(vertex) || detail);
    node.classList.toggle("unwell", failingText(vertex) !== "");
    const exclusions = exclusionsOf(vertex, graph.exclusions);
    const withExclusions = (text) => `${text}\n${exclusions}`.trim();
    const label = `${fullName(vertex)}, ${failingText(vertex) || detail}: is called ${rateText(called)}, calls ${rateText(calls)}`;
    const title = vertex.namespace ? `${vertex.namespace}/${name}` : name;
    setAttributes(node, { "aria-label": withExclusions(label), title: withExclusions(title) });
    node.classList.toggle("excluded", exclusions !== "");
    const { x, y } = layout.boxes.get(vertex.id);
    node.style.transform = `translate(${x}px, ${y}px)`;
    node.style.setProperty("--life", life);
    node.dataset.trouble = trouble;
    node.classList.toggle("other", search !== "" && !(vertex.inside ?? [vertex]).some((one) => matches(one, search)));
  }

  function createLink(link) {
    const node = svgElement("path", [svgElement("title")]);
    Object.assign(node.dataset, { from: link.from, to: link.to });
    return node;
  }

  /**
   * @param {SVGElement} node
   * @param {Link} link
   */
  function updateLink(node, link) {
    const trouble = troubleOf(link);
    setAttributes(node, {
      d: pathOf(routes.get(linkKey(link))),
      "stroke-width": widthOf(link).toFixed(1),
      "marker-end": `url(#arrow${trouble && "-"}${trouble})`,
      "data-trouble": trouble,
    });
    node.style.setProperty("--life", String(lifeOf(link.idle)));
    setText(node.firstChild, tooltipText(link));
  }

  function createLabel(link) {
    const node = svgElement("g", [svgElement("rect"), svgElement("text", Array.from({ length: LABEL_ROWS }, () => svgElement("tspan")))]);
    Object.assign(node.dataset, { from: link.from, to: link.to });
    return node;
  }

  /**
   * @param {SVGElement} node
   * @param {Link} link
   */
  function updateLabel(node, link) {
    const { y, anchor, split, isChip, isCrowded, ...place } = places.get(linkKey(link));
    const [rows, [chip, label]] = [labelRows(link), node.children];
    const x = Math.round(place.x + place.width * { start: 0, middle: 0.5, end: 1 }[anchor]);
    const height = rows.length * SIZES.label.line + 4;
    const top = Math.round(split > 0 ? y : y + (place.height - height) / 2);
    const widths = rows.map(({ text }) => textWidth(`${LABEL_TEXT.size}px`, text));
    const width = isChip ? Math.min(place.width, Math.ceil(Math.max(...widths)) + 8) : 0;
    setAttributes(chip, { x: x - width / 2, y: top, width, height, rx: 5 });
    setAttributes(label, { "text-anchor": anchor });
    [...label.children].forEach((row, index) => {
      const { text, style } = rows[index] ?? { text: "", style: "" };
      setText(row, text);
      const size = Math.floor(4 * LABEL_TEXT.size * Math.min(1, LABEL_TEXT.width / (widths[index] ?? 1))) / 4;
      setAttributes(row, { x, y: top + 13 + index * SIZES.label.line + (index > 0 ? split : 0), class: style, "font-size": size });
    });
    node.classList.toggle("crowded", isCrowded);
    node.style.setProperty("--life", String(lifeOf(link.idle)));
  }

  function placeGroup(node, [, { x, y, width, height }]) {
    Object.assign(node.style, { transform: `translate(${x}px, ${y}px)`, width: `${width}px`, height: `${height}px` });
  }

  function createTitle([name]) {
    const button = element("button");
    button.type = "button";
    button.dataset.namespace = name;
    setAttributes(button, { title: `Fold ${name}`, "aria-expanded": true });
    onClick(button, () => toggle(name));
    return element("div", "title", [button]);
  }

  function updateTitle(node, group) {
    const [name, { width, height }] = group;
    placeGroup(node, group);
    setText(node.firstChild, shortName(name, [...layout.frames.keys()], 1, fitting("600 12px", width - 36))[0]);
    // The name grows when the map gets small, but stays within the group.
    node.style.setProperty("--largest", `${Math.min(height / 2, (1.3 * width) / (name.length + 3))}px`);
  }

  /** Places vertices and lines, and fits the names. */
  function arrange(isNew) {
    layout = layOut(graph, area(), isNew ? null : layout);
    routes = routesOf(graph.links, layout);
    names = new Map();
    const fits = fitting("500 13px", SIZES.vertex.width - 21);
    for (const alike of groupedBy(graph.vertices, ({ id, namespace }) => `${typeOf(id)} ${namespace}`).values()) {
      const all = alike.map((vertex) => wordsFor(vertex).name);
      alike.forEach(({ id }, index) => names.set(id, shortName(all[index], all, 2, fits).join("\n")));
    }
  }

  /** Places the labels. They stay where they are while only their figures change. */
  function placeLabels(links, isArranged) {
    const labels = links.map((link) => ({
      key: linkKey(link),
      rows: Math.max(2, labelRows(link).length),
      rank: 2 * Math.sign(link.policies.length) + Number(troubleOf(link) !== ""),
    }));
    const before = labelSignature;
    labelSignature = JSON.stringify(labels);
    if (isArranged || labelSignature !== before) {
      const widths = new Map(links.map((link) => [linkKey(link), widthOf(link)]));
      places = labelPlaces(labels.sort((a, b) => b.rank - a.rank || widths.get(b.key) - widths.get(a.key)), routes, layout);
    }
  }

  /**
   * Shows a graph.
   * @param {ShownGraph} shown
   * @param {string} search what vertices have to match in order not to fade
   * @param {boolean} isNew whether to place everything anew
   */
  function show(shown, search, isNew) {
    const signature = ({ vertices, links }) => JSON.stringify([vertices.map(({ id }) => id), links.map(linkKey)]);
    const hasChanged = isNew || signature(shown) !== signature(graph);
    graph = shown;
    if (hasChanged) {
      arrange(isNew);
    }
    const drawn = graph.links.filter((link) => routes.has(linkKey(link)));
    placeLabels(drawn, hasChanged);
    const sums = new Map(graph.vertices.map(({ id }) => [id, { life: 0, calls: 0, called: 0, trouble: "" }]));
    for (const link of graph.links) {
      const [client, server] = [sums.get(link.from), sums.get(link.to)];
      const rate = link.requests + link.turns >= NONE ? link.requests + link.turns : link.opened;
      client.calls += rate;
      server.called += rate;
      client.life = Math.max(client.life, lifeOf(link.idle));
      server.life = Math.max(server.life, lifeOf(link.idle));
      if (client === server) {
        // There is no line for it.
        client.trouble = troubleOf(link);
      }
    }
    const idOf = ({ id }) => id;
    const nameOf = (group) => group[0];
    showItems(byId("groups"), [...layout.frames], nameOf, () => element("div", "group"), placeGroup);
    showItems(byId("titles"), [...layout.frames], nameOf, createTitle, updateTitle);
    showItems(byId("vertices"), graph.vertices, idOf, createVertex, (node, vertex) =>
      updateVertex(node, vertex, search, sums.get(vertex.id)),
    );
    scene.classList.toggle("dense", drawn.length > 1.7 * graph.vertices.length);
    // Lines with failures are on top.
    drawn.sort((a, b) => Number(troubleOf(a) !== "") - Number(troubleOf(b) !== ""));
    showItems(byId("links"), drawn, linkKey, createLink, updateLink);
    showItems(byId("labels"), drawn.filter((link) => places.has(linkKey(link))), linkKey, createLabel, updateLabel);
    reach(layout.boxes.has(reachable) ? reachable : graph.vertices[0]?.id);
    emphasize();
    if (hasChanged && (isFitted || layout.isNew)) {
      refit();
    }
  }

  let pressed = null;
  map.addEventListener("pointerdown", (event) => {
    hasDragged = false;
    if (event.button === 0 && !targetOf(event).closest(".zoom")) {
      pressed = { x: event.clientX, y: event.clientY, from: { ...view } };
    }
  });
  map.addEventListener("pointermove", (event) => {
    if (event.buttons === 0) {
      // The button was released elsewhere.
      pressed = null;
    }
    if (!pressed) {
      return;
    }
    const [x, y] = [event.clientX - pressed.x, event.clientY - pressed.y];
    if (!hasDragged && Math.hypot(x, y) >= DRAG) {
      hasDragged = true;
      map.setPointerCapture(event.pointerId);
    }
    if (hasDragged) {
      move(pressed.from.x + x, pressed.from.y + y, view.scale);
    }
  });
  map.addEventListener("click", (event) => {
    if (!hasDragged && selected !== "" && !targetOf(event).closest("button")) {
      select("");
    }
  });
  for (const end of ["pointerup", "pointercancel"]) {
    map.addEventListener(end, () => {
      pressed = null;
    });
  }
  map.addEventListener(
    "wheel",
    (event) => {
      event.preventDefault();
      const area = map.getBoundingClientRect();
      // Some mice count lines, and a pinch on a touchpad has small steps.
      const step = event.deltaY * (event.deltaMode === 1 ? 16 : 1) * (event.ctrlKey ? 6 : 1);
      zoom(Math.exp(-step / 600), event.clientX - area.left, event.clientY - area.top);
    },
    { passive: false },
  );
  map.addEventListener("keydown", (event) => {
    const direction = ARROWS[event.key];
    const id = targetOf(event).dataset.id;
    if (direction && id) {
      event.preventDefault();
      const next = neighbour(layout.boxes, id, direction);
      childrenOf("vertices").find((node) => node.dataset.id === next)?.focus();
    }
  });

  return {
    show,
    zoom,
    fit,
    refit,
    reveal,
    isFitted: () => isFitted,
    select(id) {
      selected = id;
      emphasize();
    },
  };
}
