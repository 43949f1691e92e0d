// Draws the map, and moves and scales it.
"use strict";

/** Limits of the scale. */
const SCALES = [0.03, 2.5];

/** Scales below which labels of links, and names of vertices, are hidden because they would be too small. */
const LEGIBLE = { labels: 0.62, names: 0.42 };

/** Distance in pixels from which a pressed pointer moves the map. */
const DRAG = 4;

const ARROWS = { ArrowRight: [1, 0], ArrowLeft: [-1, 0], ArrowDown: [0, 1], ArrowUp: [0, -1] };

const linkKey = ({ from, to }) => `${from} ${to}`;

/**
 * The map in the page.
 * @param {(id: string) => void} select called when the user chooses a vertex
 */
function createScene(select) {
  const [map, scene] = [byId("map"), byId("scene")];
  const view = { x: 0, y: 0, scale: 1 };
  /** @type {ShownGraph} */
  let graph = { vertices: [], links: [] };
  let layout = layOut(graph, null);
  let [routes, centers] = [new Map(), new Map()];
  let [selected, hovered] = ["", ""];
  /** The vertex that the Tab key reaches; arrow keys lead to the others. */
  let reachable = "";
  let hasDragged = false;
  /** Whether everything is to be shown as soon as the map is visible. */
  let isFitPending = false;

  scene.style.setProperty("--vertex-width", `${SIZES.vertex.width}px`);
  scene.style.setProperty("--vertex-height", `${SIZES.vertex.height}px`);

  function move(x, y, scale) {
    Object.assign(view, { x, y, scale });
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

  /** Shows everything. */
  function fit() {
    const [width, height] = [map.clientWidth, map.clientHeight];
    const margin = 24;
    isFitPending = width === 0;
    if (isFitPending) {
      return;
    }
    const scales = [(width - 2 * margin) / (layout.width || 1), (height - 2 * margin) / (layout.height || 1)];
    const scale = Math.min(1.15, Math.max(SCALES[0], Math.min(...scales)));
    move((width - layout.width * scale) / 2, (height - layout.height * scale) / 2, scale);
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

  /** Emphasizes the links of the selected vertex, or of the one below the pointer. */
  function emphasize() {
    const focus = layout.boxes.has(hovered) ? hovered : selected;
    const near = new Set([focus]);
    for (const node of [...childrenOf("links"), ...childrenOf("labels")]) {
      const { from, to } = node.dataset;
      const isNear = from === focus || to === focus;
      node.classList.toggle("near", isNear);
      if (isNear) {
        near.add(from).add(to);
      }
    }
    scene.classList.toggle("focused", layout.boxes.has(selected));
    for (const node of childrenOf("vertices")) {
      node.classList.toggle("near", near.has(node.dataset.id));
      setAttributes(node, { "aria-pressed": node.dataset.id === selected });
    }
  }

  function createVertex({ id }) {
    const node = element("button", "vertex", [element("span", "name"), element("span", "detail")]);
    node.type = "button";
    node.dataset.id = id;
    node.classList.add(id.split("/", 1)[0]);
    node.addEventListener("click", (event) => {
      // Keys have no details.
      if (!hasDragged || event.detail === 0) {
        select(id);
      }
    });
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

  function updateVertex(node, vertex, search, { life, calls, called }) {
    const { name, detail } = wordsFor(vertex);
    const [nameNode, detailNode] = node.children;
    setText(nameNode, name);
    setText(detailNode, detail);
    const label = `${fullName(vertex)}, ${detail}: is called ${rateText(called)}, calls ${rateText(calls)}`;
    setAttributes(node, { "aria-label": label, title: vertex.namespace ? `${vertex.namespace}/${name}` : name });
    const { x, y } = layout.boxes.get(vertex.id);
    node.style.transform = `translate(${x}px, ${y}px)`;
    node.style.setProperty("--life", life);
    node.classList.toggle("other", search !== "" && !matches(vertex, search));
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
    const isFailing = failedShare(link) > 0;
    const width = 1.4 + 1.3 * Math.log10(1 + link.opened);
    setAttributes(node, {
      d: pathOf(routes.get(linkKey(link))),
      "stroke-width": width.toFixed(1),
      "marker-end": isFailing ? "url(#arrow-failing)" : "url(#arrow)",
    });
    node.classList.toggle("failing", isFailing);
    node.style.setProperty("--life", String(lifeOf(link.idle)));
    setText(node.firstChild, tooltipText(link));
  }

  function createLabel(link) {
    const node = svgElement("text", [svgElement("tspan"), svgElement("tspan")]);
    Object.assign(node.dataset, { from: link.from, to: link.to });
    return node;
  }

  /**
   * @param {SVGElement} node
   * @param {Link} link
   */
  function updateLabel(node, link) {
    const { x, y } = centers.get(linkKey(link));
    const lines = labelLines(link);
    const first = lines[1] === "" ? y + 4 : y - 3;
    lines.forEach((line, index) => {
      setText(node.children[index], line);
      setAttributes(node.children[index], { x: Math.round(x), y: Math.round(first + 13 * index) });
    });
    node.style.setProperty("--life", String(lifeOf(link.idle)));
  }

  function placeGroup(node, [, { x, y, width, height }]) {
    Object.assign(node.style, { transform: `translate(${x}px, ${y}px)`, width: `${width}px`, height: `${height}px` });
  }

  function updateTitle(node, group) {
    const [name, { width, height }] = group;
    placeGroup(node, group);
    setText(node, name);
    // The name grows when the map gets smaller, but stays within the group.
    node.style.setProperty("--largest", `${Math.min(height / 2, (1.5 * width) / (name.length + 3))}px`);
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
    const isOther = isNew || isOutgrown(shown, layout);
    graph = shown;
    if (hasChanged) {
      layout = layOut(graph, isOther ? null : layout);
      const drawn = graph.links.filter(({ from, to }) => from !== to);
      routes = new Map(drawn.map((link) => [linkKey(link), routeOf(link, layout)]));
      centers = labelCenters(routes, layout.boxes.values());
    }
    const sums = new Map(graph.vertices.map(({ id }) => [id, { life: 0, calls: 0, called: 0 }]));
    for (const { from, to, idle, opened } of graph.links) {
      const [client, server] = [sums.get(from), sums.get(to)];
      client.calls += opened;
      server.called += opened;
      client.life = Math.max(client.life, lifeOf(idle));
      server.life = Math.max(server.life, lifeOf(idle));
    }
    const present = new Set(graph.vertices.map(({ group }) => group));
    const namespaces = [...layout.groups].filter(([name]) => present.has(name) && !name.includes("/"));
    const idOf = ({ id }) => id;
    const nameOf = (group) => group[0];
    showItems(byId("groups"), namespaces, nameOf, () => element("div", "group"), placeGroup);
    showItems(byId("titles"), namespaces, nameOf, () => element("div", "title"), updateTitle);
    showItems(byId("vertices"), graph.vertices, idOf, createVertex, (node, vertex) =>
      updateVertex(node, vertex, search, sums.get(vertex.id)),
    );
    const drawn = graph.links.filter((link) => routes.has(linkKey(link)));
    showItems(byId("links"), drawn, linkKey, createLink, updateLink);
    const labelled = drawn.filter((link) => centers.has(linkKey(link)));
    showItems(byId("labels"), labelled, linkKey, createLabel, updateLabel);
    reach(layout.boxes.has(reachable) ? reachable : graph.vertices[0]?.id);
    emphasize();
    if (isOther) {
      fit();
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
    reveal,
    /** To be called when the map was hidden. */
    appear() {
      if (isFitPending) {
        fit();
      }
    },
    select(id) {
      selected = id;
      emphasize();
    },
  };
}
