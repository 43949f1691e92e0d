// Places the vertices in a grid that has the shape of the window. Pure: no function here reads or changes the page.
//
// Each namespace is a rectangle of cells. Simulated annealing looks for short lines that lead to the right and do not cross. A layout
// that continues an earlier one keeps all cells: new vertices get free ones, and the cells of those that are gone stay free.
//
// No library does this: the layered layouts of dagre, ELK and Graphviz get wider with each call in a chain, whatever the window's size,
// and their JavaScript could only reach `cargo install` as a copy in this repository.
"use strict";

/**
 * @typedef {{x: number, y: number}} Point
 * @typedef {Point & {width: number, height: number}} Box
 * @typedef {{column: number, row: number}} Cell
 * @typedef {{left: number, right: number, top: number, bottom: number}} Block the first and last columns and rows of a rectangle
 * @typedef {{name: string, members: Piece[], block: Block | null}} Group
 * @typedef {Cell & {id: string, group: Group, wires: Wire[]}} Piece a vertex while it is placed
 * @typedef {{from: Piece, to: Piece, x1: number, y1: number, x2: number, y2: number}} Wire a link between pieces, as a straight line
 * @typedef {{pieces: Piece[], groups: Group[], wires: Wire[]}} Board
 * @typedef {{vertices: {id: string, group: string}[], links: {from: string, to: string}[]}} PlainGraph
 * @typedef {ReturnType<typeof layOut>} Layout
 */

/** Sizes in units of the scene, which are pixels at a scale of 1. */
const SIZES = {
  vertex: { width: 150, height: 52 },
  /** Space between vertices, for lines and their labels. Rows move apart up to `maxY` if the window has room. */
  gap: { x: 122, y: 48, maxY: 84 },
  frame: { padding: 10, title: 26 },
  label: { width: 118, line: 14 },
};

/** The scale at which the smallest text, of 12 units, has a little more than 11 pixels. */
const READABLE = 0.92;

/** What a placement avoids, in the same unit as `wireCost`. */
const COSTS = { crossing: 2.5, cellOfGroup: 0.3, rowFromMiddle: 0.04, factorInGroup: 1.4 };

/** Crossings are counted up to this number of links, since the effort grows with its square. */
const MAX_CROSSING_LINKS = 150;

/** Sorts by code units, which is the same everywhere. */
const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);

/** A source of numbers from 0 to below 1 that depend on the seed alone. */
function seeded(seed) {
  let state = seed;
  return () => {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
    return state / 2 ** 32;
  };
}

/** The lists of items by their keys. */
function groupedBy(items, keyOf) {
  const lists = new Map();
  for (const item of items) {
    const key = keyOf(item);
    lists.set(key, lists.get(key) ?? []).get(key).push(item);
  }
  return lists;
}

/**
 * The block around cells.
 * @param {Cell[]} cells
 * @returns {Block}
 */
function blockOf(cells) {
  const { column, row } = cells[0] ?? { column: 0, row: 0 };
  const block = { left: column, right: column, top: row, bottom: row };
  for (const cell of cells) {
    block.left = Math.min(block.left, cell.column);
    block.right = Math.max(block.right, cell.column);
    block.top = Math.min(block.top, cell.row);
    block.bottom = Math.max(block.bottom, cell.row);
  }
  return block;
}

const intersect = (a, b) => a.left <= b.right && b.left <= a.right && a.top <= b.bottom && b.top <= a.bottom;
const contains = (a, b) => a.left <= b.left && b.right <= a.right && a.top <= b.top && b.bottom <= a.bottom;
const cellCount = ({ left, right, top, bottom }) => (right - left + 1) * (bottom - top + 1);

/**
 * The pieces of a graph, in an order that does not depend on that of the data.
 * @param {PlainGraph} graph
 * @returns {Board}
 */
function boardOf({ vertices, links }) {
  const byGroup = groupedBy([...vertices].sort((a, b) => compare(a.id, b.id)), ({ group }) => group);
  const groups = [...byGroup].map(([name, members]) => {
    const group = { name, members: [], block: null };
    group.members = members.map(({ id }) => ({ id, group, column: 0, row: 0, wires: [] }));
    return group;
  });
  const pieces = groups.flatMap(({ members }) => members);
  const named = new Map(pieces.map((piece) => [piece.id, piece]));
  const sorted = links.filter(({ from, to }) => from !== to).sort((a, b) => compare(a.from, b.from) || compare(a.to, b.to));
  const wires = sorted.map(({ from, to }) => ({ from: named.get(from), to: named.get(to), x1: 0, y1: 0, x2: 0, y2: 0 }));
  for (const wire of wires) {
    wire.from.wires.push(wire);
    wire.to.wires.push(wire);
  }
  return { pieces, groups, wires };
}

/** Nothing for a line to the next cell on the right, little for one to the cell below or above, most for one to the left. */
function wireCost({ from, to }) {
  const [across, down] = [to.column - from.column, to.row - from.row];
  const rows = Math.abs(down);
  const rise = 0.5 * rows + 0.15 * rows * Math.min(rows, 5);
  if (across === 0) {
    return rows === 1 ? 2.3 - 0.2 * down : 3.2 + 1.5 * rise;
  }
  return rise + 1.3 * (Math.abs(across) - 1) + (across < 0 ? 4 : 0);
}

/** Moves the ends of a wire to the sides of its pieces, in quarters of a column. One that passes rows of its column is beside that. */
function stretch(wire) {
  const { from, to } = wire;
  const across = Math.sign(to.column - from.column);
  const aside = across === 0 && Math.abs(to.row - from.row) > 1 ? 2 : 0;
  wire.x1 = 4 * from.column + across + aside;
  wire.x2 = 4 * to.column - across + aside;
  wire.y1 = from.row;
  wire.y2 = to.row;
}

/** Whether the ends of wire `b` are on different sides of `a`. */
function separates(a, b) {
  const dx = a.x2 - a.x1;
  const dy = a.y2 - a.y1;
  return (dx * (b.y1 - a.y1) - dy * (b.x1 - a.x1)) * (dx * (b.y2 - a.y1) - dy * (b.x2 - a.x1)) < 0;
}

/**
 * The part of a placement's cost that depends on some pieces.
 * @param {Board} board
 * @param {Block} grid
 * @param {Board} part the pieces with their groups and wires
 */
function costOf(board, grid, { pieces, groups, wires }) {
  let cost = 0;
  for (const { row } of pieces) {
    cost += COSTS.rowFromMiddle * Math.abs(row - (grid.top + grid.bottom) / 2);
  }
  for (const { block } of groups) {
    cost += COSTS.cellOfGroup * cellCount(block);
  }
  const rivals = board.wires.length <= MAX_CROSSING_LINKS ? board.wires : [];
  for (const wire of wires) {
    cost += wireCost(wire) * (wire.from.group === wire.to.group ? COSTS.factorInGroup : 1);
    for (const other of rivals) {
      cost += separates(wire, other) && separates(other, wire) ? COSTS.crossing : 0;
    }
  }
  return cost;
}

/** Whether a block is in the grid, and no other group is in its way. */
const hasRoom = (board, grid, group, block) =>
  contains(grid, block) && !board.groups.some((other) => other !== group && other.block && intersect(other.block, block));

/**
 * Gives each group a block with `slack` cells for each member. Returns whether all have found room.
 * @param {Board} board
 * @param {Block} grid
 */
function pack(board, grid, slack, random) {
  const turns = board.groups.map((group) => ({ group, turn: group.members.length * (1 + random()) }));
  board.groups.forEach((group) => (group.block = null));
  for (const { group } of turns.sort((a, b) => b.turn - a.turn)) {
    const count = group.members.length;
    const cells = Math.floor(count * slack);
    const wish = Math.max(Math.round(Math.sqrt(cells) * (0.7 + 0.7 * random())), Math.ceil(cells / (grid.bottom + 1)));
    const width = Math.min(wish, grid.right + 1);
    const height = Math.ceil(cells / width);
    for (let index = 0; index < cellCount(grid) && !group.block; index += 1) {
      const [left, top] = [index % (grid.right + 1), Math.floor(index / (grid.right + 1))];
      const block = { left, top, right: left + width - 1, bottom: top + height - 1 };
      group.block = hasRoom(board, grid, group, block) ? block : null;
    }
    if (!group.block) {
      return false;
    }
    group.members.forEach((piece, index) => {
      const cell = Math.floor((index * width * height) / count);
      piece.column = group.block.left + (cell % width);
      piece.row = group.block.top + Math.floor(cell / width);
    });
  }
  return true;
}

/**
 * A random change: a piece moves within its group, a group moves, or two groups change places.
 * @param {Board} board
 * @returns {(Cell & {piece: Piece})[]}
 */
function randomMoves({ pieces }, random) {
  const any = (list) => list[Math.floor(random() * list.length)];
  const upTo = (limit) => Math.floor(random() * (2 * limit + 1)) - limit;
  const shifted = ({ members }, across, down) =>
    members.map((piece) => ({ piece, column: piece.column + across, row: piece.row + down }));
  const piece = any(pieces);
  const { group } = piece;
  // Whole groups move less often the larger they are, so that each kind of change takes the same time.
  const movesGroup = random() < 0.6 / group.members.length;
  const other = any(pieces).group;
  if (movesGroup && other !== group && random() < 0.5) {
    const both = blockOf([...group.members, ...other.members]);
    const mirrored = ({ members, block }) =>
      shifted({ members }, both.left + both.right - block.left - block.right, both.top + both.bottom - block.top - block.bottom);
    return [...mirrored(group), ...mirrored(other)];
  }
  const wire = random() < 0.5 ? any(piece.wires) : undefined;
  const near = wire ? any([wire.from, wire.to]) : piece;
  const [column, row] = [near.column + upTo(wire ? 1 : 2), near.row + upTo(wire ? 1 : 3)];
  if (movesGroup) {
    return shifted(group, column - piece.column, row - piece.row);
  }
  const occupant = group.members.find((one) => one !== piece && one.column === column && one.row === row);
  return [{ piece, column, row }, ...(occupant ? [{ piece: occupant, column: piece.column, row: piece.row }] : [])];
}

/**
 * Makes moves, which then undo themselves.
 * @param {(Cell & {piece: Piece})[]} moves
 * @param {Group[]} groups those of the pieces
 */
function exchange(moves, groups) {
  for (const move of moves) {
    const { piece, column, row } = move;
    move.column = piece.column;
    move.row = piece.row;
    piece.column = column;
    piece.row = row;
    piece.wires.forEach(stretch);
  }
  for (const group of groups) {
    group.block = blockOf(group.members);
  }
}

/**
 * Improves a placement by random changes. It accepts worse ones at first, up to about `heat`, and less so with each step.
 * @param {Board} board
 * @param {Block} grid
 */
function anneal(board, grid, { steps, heat }, random) {
  board.wires.forEach(stretch);
  board.groups.forEach((group) => (group.block = blockOf(group.members)));
  for (let step = 0; step < steps; step += 1) {
    const moves = randomMoves(board, random);
    const [first, last] = [moves[0].piece.group, moves.at(-1).piece.group];
    const groups = first === last ? [first] : [first, last];
    exchange(moves, groups);
    if (!groups.every((group) => hasRoom(board, grid, group, group.block))) {
      exchange(moves, groups);
      continue;
    }
    const pieces = moves.map(({ piece }) => piece);
    const wires = pieces.length === 1 ? pieces[0].wires : [...new Set([].concat(...pieces.map((piece) => piece.wires)))];
    const after = costOf(board, grid, { pieces, groups, wires });
    exchange(moves, groups);
    const temperature = heat * (0.1 / heat) ** (step / steps);
    if (after - costOf(board, grid, { pieces, groups, wires }) < -temperature * Math.log(random())) {
      exchange(moves, groups);
    }
  }
}

/** The cells that fit into an area of the window at a scale. */
function gridOf({ width, height }, scale) {
  const { vertex, gap, frame } = SIZES;
  const columns = Math.floor((width / scale - 2 * frame.padding + gap.x) / (vertex.width + gap.x));
  const rows = Math.floor((height / scale - frame.title) / (vertex.height + gap.y));
  return { left: 0, top: 0, right: Math.max(columns, 1) - 1, bottom: Math.max(rows, 1) - 1 };
}

/** The cells of pieces by their ids. */
const cellsOf = (pieces) => new Map(pieces.map(({ id, group, column, row }) => [id, { group: group.name, column, row }]));

/**
 * How hard a placement is searched for, so that none takes much longer than another.
 * @param {Board} board
 */
function effortFor({ pieces, wires }) {
  const crossingTests = wires.length <= MAX_CROSSING_LINKS ? wires.length ** 2 / Math.max(1, pieces.length) : 0;
  const steps = Math.min(1000 * pieces.length, 120_000, 2_000_000 / crossingTests);
  const runs = Math.min(6, Math.round(80 / pieces.length));
  // A large map cannot be read as a whole anyway, and needs more free cells for its lines.
  return pieces.length <= 40 ? { runs, steps, heat: 6, slack: 1 } : { runs: 1, steps, heat: 3, slack: 1.5 };
}

/** The best of some placements, in the grid of the largest scale at which the graph has room. */
function newPlan(graph, area) {
  const board = boardOf(graph);
  const [effort, random] = [effortFor(board), seeded(1)];
  for (let scale = READABLE; ; scale *= 0.95) {
    const grid = gridOf(area, scale);
    const attempts = cellCount(grid) >= board.pieces.length * effort.slack ? 12 * effort.runs : 0;
    const placements = [];
    for (let attempt = 0; attempt < attempts && placements.length < effort.runs; attempt += 1) {
      if (pack(board, grid, Math.max(effort.slack, 1.6 - 0.05 * attempt), random)) {
        anneal(board, grid, effort, random);
        placements.push({ cost: costOf(board, grid, board), cells: cellsOf(board.pieces) });
      }
    }
    if (placements.length > 0) {
      return { cells: compacted(placements.sort((a, b) => a.cost - b.cost)[0].cells), grid, scale };
    }
  }
}

/** Removes empty columns and rows. */
function compacted(cells) {
  for (const axis of ["column", "row"]) {
    const used = [...new Set([...cells.values()].map((cell) => cell[axis]))].sort((a, b) => a - b);
    cells.forEach((cell) => (cell[axis] = used.indexOf(cell[axis])));
  }
  return cells;
}

/** The earlier plan with the cheapest free cell for each new vertex; null if one finds none. */
function extendedPlan(graph, { cells: before, grid, scale }) {
  const cells = new Map(before);
  for (const vertex of graph.vertices.filter(({ id }) => !before.has(id))) {
    const isPlaced = (id) => id === vertex.id || cells.has(id);
    const board = boardOf({
      vertices: [vertex, ...[...cells].map(([id, { group }]) => ({ id, group }))],
      links: graph.links.filter(({ from, to }) => isPlaced(from) && isPlaced(to)),
    });
    board.pieces.forEach((one) => Object.assign(one, cells.get(one.id), { group: one.group }));
    board.groups.forEach((group) => (group.block = blockOf(group.members)));
    board.wires.forEach(stretch);
    const piece = board.pieces.find(({ id }) => id === vertex.id);
    const { group, wires } = piece;
    // The picture may grow on any side, up to the size of the grid.
    const used = blockOf([...cells.values()]);
    const [left, top] = [used.right - grid.right, used.bottom - grid.bottom];
    const room = { left, top, right: used.left + grid.right, bottom: used.top + grid.bottom };
    let best = null;
    for (piece.column = left; piece.column <= room.right; piece.column += 1) {
      for (piece.row = top; piece.row <= room.bottom; piece.row += 1) {
        const { column, row } = piece;
        group.block = blockOf(group.members);
        wires.forEach(stretch);
        const isTaken = group.members.some((one) => one !== piece && one.column === column && one.row === row);
        if (!isTaken && hasRoom(board, room, group, group.block)) {
          const cost = costOf(board, room, { pieces: [piece], groups: [group], wires });
          best = best && best.cost <= cost ? best : { cost, column, row };
        }
      }
    }
    if (!best) {
      return null;
    }
    cells.set(vertex.id, { group: vertex.group, column: best.column, row: best.row });
  }
  return { cells, grid, scale };
}

/** Whether a graph differs so much from a layout that a new one is worth the movement. */
function isOutgrown(graph, layout) {
  const added = graph.vertices.filter(({ id }) => !layout.cells.has(id)).length;
  const gone = layout.cells.size + added - graph.vertices.length;
  return added > Math.min(layout.cells.size / 3, 40) || gone > graph.vertices.length;
}

/**
 * Places a graph. A vertex whose group has its own id gets no frame.
 * @param {PlainGraph} graph
 * @param {{width: number, height: number}} area the pixels that the picture may use
 * @param before the result of an earlier call that this one continues, or null
 */
function layOut(graph, area, before) {
  const extended = before && !isOutgrown(graph, before) ? extendedPlan(graph, before) : null;
  const plan = extended ?? newPlan(graph, area);
  const { vertex, gap, frame } = SIZES;
  const used = blockOf([...plan.cells.values()]);
  const spare = (area.height / Math.min(1, plan.scale * 1.08) - frame.title) / (used.bottom - used.top + 1) - vertex.height;
  /** @type {number} */
  const rowGap = Math.max(gap.y, Math.floor(Math.min(spare, extended ? before.rowGap : gap.maxY)));
  /** @type {(cell: Cell) => Box} */
  const boxAt = ({ column, row }) => ({ x: column * (vertex.width + gap.x), y: row * (vertex.height + rowGap), ...vertex });
  /** @type {Map<string, Box & Block>} */
  const frames = new Map();
  for (const [name, members] of groupedBy(graph.vertices.filter(({ id, group }) => id !== group), ({ group }) => group)) {
    const block = blockOf(members.map(({ id }) => plan.cells.get(id)));
    const [first, last] = [boxAt({ column: block.left, row: block.top }), boxAt({ column: block.right, row: block.bottom })];
    const [x, y] = [first.x - frame.padding, first.y - frame.title];
    const [width, height] = [last.x + last.width + frame.padding - x, last.y + last.height + frame.padding - y];
    frames.set(name, { x, y, width, height, ...block });
  }
  const boxes = new Map(graph.vertices.map(({ id }) => [id, boxAt(plan.cells.get(id))]));
  return { ...plan, isNew: !extended, used, rowGap, boxAt, boxes, frames };
}
