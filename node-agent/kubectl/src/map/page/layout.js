// Positions of vertices, links and labels. Pure: no function here reads or changes the page.
//
// Vertices are in groups, one for each namespace. Within a group, and between groups, callers are left of what they call. A layout
// that continues an earlier one keeps all cells: new vertices get free ones, and the cells of those that are gone stay free.
"use strict";

/** Sizes in units of the scene, which are pixels at a scale of 1. */
const SIZES = {
  vertex: { width: 180, height: 46 },
  /** Space between vertices. Labels of links fit into it. */
  gap: { x: 132, y: 18 },
  group: { padding: 16, title: 38, gap: { x: 150, y: 40 } },
  label: { width: 108, height: 28 },
};

/** Width of a layout in relation to its height, approximately. */
const ASPECT = 1.7;
/** Up to this width, a layout may be a single row. */
const LONGEST_ROW = 8000;

/** Sorts by code units, which is the same everywhere. */
const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** Links between different members of `ids`. */
function linksAmong(ids, links) {
  const known = new Set(ids);
  return links.filter(({ from, to }) => from !== to && known.has(from) && known.has(to));
}

/** A map from each id to an empty list. */
const lists = (ids) => new Map(ids.map((id) => [id, []]));

/**
 * The layer of each vertex: links lead to higher layers, except those that close a cycle.
 * @param {string[]} ids
 * @param {{from: string, to: string}[]} links
 * @returns {Map<string, number>}
 */
function layersOf(ids, links) {
  const [targets, forward] = [lists(ids), lists(ids)];
  const called = new Set();
  for (const { from, to } of linksAmong(ids, links)) {
    targets.get(from).push(to);
    called.add(to);
  }
  targets.forEach((list) => list.sort(compare));
  // Those that nobody calls come first, so that cycles are entered from outside.
  const roots = [...ids].sort((a, b) => Number(called.has(a)) - Number(called.has(b)) || compare(a, b));
  const state = new Map();
  const order = [];
  for (const root of roots) {
    if (state.has(root)) {
      continue;
    }
    const path = [{ id: root, next: 0 }];
    state.set(root, "open");
    while (path.length > 0) {
      const top = path[path.length - 1];
      const target = targets.get(top.id)[top.next];
      top.next += 1;
      if (target === undefined) {
        state.set(top.id, "done");
        order.push(top.id);
        path.pop();
      } else if (state.get(target) !== "open") {
        forward.get(top.id).push(target);
        if (!state.has(target)) {
          state.set(target, "open");
          path.push({ id: target, next: 0 });
        }
      }
    }
  }
  const layers = new Map(ids.map((id) => [id, 0]));
  for (const id of order.reverse()) {
    for (const target of forward.get(id)) {
      layers.set(target, Math.max(layers.get(target), layers.get(id) + 1));
    }
  }
  // Those that nobody calls move next to what they call.
  for (const id of ids.filter((one) => !called.has(one) && forward.get(one).length > 0)) {
    layers.set(id, Math.min(...forward.get(id).map((target) => layers.get(target))) - 1);
  }
  return layers;
}

/**
 * Different whole numbers in the order of the wishes, and as close to them as possible.
 * @param {number[]} wishes in ascending order
 */
function spread(wishes) {
  const blocks = [];
  wishes.forEach((wish, index) => {
    let block = { sum: wish - index, count: 1 };
    // What would overlap moves together.
    while (blocks.length > 0 && blocks.at(-1).sum / blocks.at(-1).count >= block.sum / block.count) {
      const last = blocks.pop();
      block = { sum: last.sum + block.sum, count: last.count + block.count };
    }
    blocks.push(block);
  });
  const starts = blocks.flatMap(({ sum, count }) => Array(count).fill(Math.round(sum / count)));
  return starts.map((start, index) => start + index);
}

/**
 * The row of each vertex in the column of its layer, close to the rows of its neighbours.
 * @returns {Map<string, number>}
 */
function rowsOf(ids, links, layers) {
  const neighbours = lists(ids);
  for (const { from, to } of linksAmong(ids, links)) {
    neighbours.get(from).push(to);
    neighbours.get(to).push(from);
  }
  const columns = Array.from({ length: Math.max(...layers.values()) + 1 }, () => []);
  for (const id of [...ids].sort(compare)) {
    columns[layers.get(id)].push(id);
  }
  const rows = new Map();
  columns.forEach((column) => column.forEach((id, row) => rows.set(id, row)));
  for (const direction of [1, -1, 1, -1]) {
    for (const column of direction > 0 ? columns : [...columns].reverse()) {
      const wishes = new Map();
      for (const id of column) {
        const before = neighbours.get(id).filter((other) => (layers.get(id) - layers.get(other)) * direction > 0);
        const sum = before.reduce((total, other) => total + rows.get(other), 0);
        wishes.set(id, before.length > 0 ? sum / before.length : rows.get(id));
      }
      column.sort((a, b) => wishes.get(a) - wishes.get(b) || compare(a, b));
      spread(column.map((id) => wishes.get(id))).forEach((row, index) => rows.set(column[index], row));
    }
  }
  const used = [...new Set(rows.values())].sort((a, b) => a - b);
  const indexes = new Map(used.map((row, index) => [row, index]));
  rows.forEach((row, id) => rows.set(id, indexes.get(row)));
  return rows;
}

/** Width and height of a group with so many columns and rows. */
function groupSize({ columns, rows }) {
  const { vertex, gap, group } = SIZES;
  return {
    width: 2 * group.padding + columns * (vertex.width + gap.x) - gap.x,
    height: group.title + rows * (vertex.height + gap.y) - gap.y + group.padding,
  };
}

/** Columns of groups. A layer that would be too high continues in a further column. */
function groupColumns(names, layers, rows, sizes) {
  const gap = SIZES.group.gap;
  const inOrder = [...names].sort((a, b) => layers.get(a) - layers.get(b) || rows.get(a) - rows.get(b));
  const heights = names.map((name) => groupSize(sizes.get(name)).height);
  const all = heights.reduce((sum, height) => sum + height + gap.y, 0);
  for (let limit = Math.max(...heights); ; limit *= 1.25) {
    const columns = [];
    let [layer, height, highest] = [-1, 0, 0];
    for (const name of inOrder) {
      const size = groupSize(sizes.get(name));
      if (layers.get(name) !== layer || height + size.height > limit) {
        columns.push({ names: [], width: 0 });
        [layer, height] = [layers.get(name), 0];
      }
      const column = columns.at(-1);
      column.names.push(name);
      column.width = Math.max(column.width, size.width);
      height += size.height + gap.y;
      highest = Math.max(highest, height);
    }
    const width = columns.reduce((sum, column) => sum + column.width + gap.x, 0);
    if (width <= ASPECT * highest || limit >= all) {
      return joined(columns.map((column) => column.names), sizes);
    }
  }
}

/** Joins neighbouring columns of a map with many layers, which would be a long row otherwise. Then some callers are above what they call. */
function joined(columns, sizes) {
  const gap = SIZES.group.gap;
  const heightOf = (names) => names.reduce((sum, name) => sum + groupSize(sizes.get(name)).height + gap.y, 0);
  const widthOf = (names) => Math.max(...names.map((name) => groupSize(sizes.get(name)).width)) + gap.x;
  const result = [...columns];
  while (result.length > 1) {
    const width = result.reduce((sum, names) => sum + widthOf(names), 0);
    if (width <= LONGEST_ROW || width <= 2 * ASPECT * Math.max(...result.map(heightOf))) {
      break;
    }
    const pairs = result.slice(1).map((names, index) => heightOf(result[index]) + heightOf(names));
    const first = pairs.indexOf(Math.min(...pairs));
    result.splice(first, 2, [...result[first], ...result[first + 1]]);
  }
  return result;
}

/** Links between groups. */
function groupLinks(graph) {
  const groups = new Map(graph.vertices.map(({ id, group }) => [id, group]));
  return graph.links.map(({ from, to }) => ({ from: groups.get(from), to: groups.get(to) }));
}

/** A plan that depends on the graph alone. */
function newPlan(graph) {
  const members = new Map();
  for (const { id, group } of graph.vertices) {
    members.set(group, [...(members.get(group) ?? []), id]);
  }
  const [cells, sizes] = [new Map(), new Map()];
  for (const [group, ids] of members) {
    const layers = layersOf(ids, graph.links);
    const rows = rowsOf(ids, graph.links, layers);
    ids.forEach((id) => cells.set(id, { group, column: layers.get(id), row: rows.get(id) }));
    sizes.set(group, { columns: Math.max(...layers.values()) + 1, rows: Math.max(...rows.values()) + 1 });
  }
  const names = [...members.keys()];
  const links = groupLinks(graph);
  const layers = layersOf(names, links);
  const last = Math.max(0, ...layers.values());
  for (const { group, isLast } of graph.vertices) {
    if (isLast) {
      layers.set(group, last);
    }
  }
  const columns = names.length > 0 ? groupColumns(names, layers, rowsOf(names, links, layers), sizes) : [];
  return { cells, sizes, columns };
}

/** The earlier plan with cells for new vertices. */
function extendedPlan(graph, before) {
  const cells = new Map(before.cells);
  const sizes = new Map(before.sizes);
  const columns = before.columns.map((column) => [...column]);
  const taken = new Set([...cells.values()].map(({ group, column, row }) => `${group} ${column} ${row}`));
  const groupPairs = groupLinks(graph);
  for (const { id, group } of graph.vertices.filter((vertex) => !cells.has(vertex.id))) {
    const near = (end, other) =>
      graph.links.filter((link) => link[end] === id).map((link) => cells.get(link[other])).filter((cell) => cell?.group === group);
    const [callers, targets] = [near("to", "from"), near("from", "to")];
    let column = 0;
    if (callers.length > 0) {
      column = Math.max(...callers.map((cell) => cell.column)) + 1;
    } else if (targets.length > 0) {
      column = Math.max(0, Math.min(...targets.map((cell) => cell.column)) - 1);
    }
    let row = [...callers, ...targets][0]?.row ?? 0;
    while (taken.has(`${group} ${column} ${row}`)) {
      row += 1;
    }
    taken.add(`${group} ${column} ${row}`);
    cells.set(id, { group, column, row });
    if (!sizes.has(group)) {
      const callsIt = (name) => groupPairs.some((link) => link.from === name && link.to === group);
      const after = columns.findLastIndex((names) => names.some(callsIt)) + 1;
      (columns[after] ??= []).push(group);
    }
    const size = sizes.get(group) ?? { columns: 0, rows: 0 };
    sizes.set(group, { columns: Math.max(size.columns, column + 1), rows: Math.max(size.rows, row + 1) });
  }
  return { cells, sizes, columns };
}

/** Whether a graph differs so much from a layout that a new one is worth the movement. */
function isOutgrown(graph, layout) {
  const added = graph.vertices.filter(({ id }) => !layout.cells.has(id)).length;
  const gone = layout.cells.size + added - graph.vertices.length;
  return added > layout.cells.size / 3 || gone > graph.vertices.length;
}

/**
 * Places a graph.
 * @param {{vertices: {id: string, group: string, isLast?: boolean}[], links: {from: string, to: string}[]}} graph
 * @param before the result of an earlier call that this one continues, or null
 * @returns `boxes` by vertex, `groups` by name, `width`, `height`, and what a later call needs
 */
function layOut(graph, before) {
  const plan = before && !isOutgrown(graph, before) ? extendedPlan(graph, before) : newPlan(graph);
  const { vertex, gap, group } = SIZES;
  const groups = new Map();
  let [x, height] = [0, 0];
  for (const column of plan.columns) {
    let [y, width] = [0, 0];
    for (const name of column) {
      const size = groupSize(plan.sizes.get(name));
      groups.set(name, { x, y, ...size });
      y += size.height + group.gap.y;
      width = Math.max(width, size.width);
    }
    height = Math.max(height, y - group.gap.y);
    x += width + group.gap.x;
  }
  const boxes = new Map();
  for (const { id } of graph.vertices) {
    const cell = plan.cells.get(id);
    const corner = groups.get(cell.group);
    boxes.set(id, {
      x: corner.x + group.padding + cell.column * (vertex.width + gap.x),
      y: corner.y + group.title + cell.row * (vertex.height + gap.y),
      ...vertex,
    });
  }
  return { ...plan, groups, boxes, width: Math.max(0, x - group.gap.x), height };
}
