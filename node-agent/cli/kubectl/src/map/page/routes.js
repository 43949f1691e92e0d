// The lines between vertices, the places of their labels, and the vertex next to another one. Pure, as layout.js.
//
// A line cannot meet a vertex: it bends only between two columns, and passes a column only in a lane, which is an empty cell or the gap
// between two rows.
"use strict";

/**
 * @typedef {{y: number, room: number, owner?: string, isCrossed?: boolean, passes: Pass[]}} Lane also the side of a vertex; `owner` has
 *   its frame around it; `isCrossed` by a vertical line
 * @typedef {Box & {anchor: string, split: number, isChip?: boolean, isCrowded?: boolean}} Place that of a label: with the line in a gap
 *   of `split` below its first row, or as a chip on the line; `isCrowded` if it covers other lines
 * @typedef {{lane: Lane, xs: number[], order?: number, y?: number}} Pass a line in a lane, from one x to another
 */

/** Length of an arrowhead, which continues its line. */
const ARROWHEAD = 9;

/** Distance between lines in a lane, if it has room. */
const SPACING = 11;

/** Number of lanes above and below the direct way among which a line chooses. */
const DETOUR = 5;

/** Number of points of other lines, about 20 units apart, that a label may cover. */
const MAX_COVERED = 4;

/** The least distance between two labels, so that the rows of one cannot be taken for those of the other. */
const LABEL_DISTANCE = 4;

/** Size of the squares by which labels look for free space. */
const SQUARE = 128;

const linkKey = ({ from, to }) => `${from} ${to}`;

/**
 * The lanes of a layout, which are created on demand.
 * @param {Layout} layout
 */
function createLanes({ boxes, cells, frames, boxAt, rowGap, used }) {
  const { vertex, frame } = SIZES;
  const taken = new Set([...boxes.keys()].map((id) => `${cells.get(id).column} ${cells.get(id).row}`));
  /** @type {Map<string, Lane | null>} */
  const all = new Map();
  const kept = (key, create) => (all.has(key) ? all : all.set(key, create())).get(key);
  const ownerOf = (column, row) =>
    [...frames].find(([, block]) => contains(block, { left: column, right: column, top: row, bottom: row }))?.[0];

  function create(column, level) {
    const row = Math.floor(level / 2);
    const { y } = boxAt({ column, row });
    const [owner, below] = [ownerOf(column, row), ownerOf(column, row + 1)];
    if (row < used.top || row > used.bottom || (level % 2 === 0 && taken.has(`${column} ${row}`))) {
      return null;
    }
    if (level % 2 === 0) {
      return { y: y + vertex.height / 2, room: vertex.height, owner, passes: [] };
    }
    // Between two frames, the lane is outside of both.
    const isBorder = owner !== below;
    const top = y + vertex.height + frame.padding + (isBorder && owner ? 3 : 0);
    const bottom = y + vertex.height + rowGap - (isBorder && below ? frame.title + 3 : frame.padding);
    return { y: (top + bottom) / 2, room: bottom - top, owner: isBorder ? undefined : owner, passes: [] };
  }

  return {
    all,
    /** The lane of a column at a level: twice the row for a cell, one more for the gap below. Null if there is none. */
    at: (column, level) => kept(`${column} ${level}`, () => create(column, level)),
    /** The left (-1) or right (1) side of a vertex. */
    side: (id, side) =>
      kept(`${id} side ${side}`, () => ({ y: boxes.get(id).y + vertex.height / 2, room: vertex.height - 20, passes: [] })),
  };
}

/**
 * The cheapest lanes through the columns between two cells: with few bends, few other lines, and outside the frames of others.
 * @returns {{lane: Lane, column: number}[]}
 */
function lanesBetween(from, to, start, end, lanes) {
  const [count, direction] = [Math.abs(to.column - from.column), Math.sign(to.column - from.column)];
  const bendCost = (a, b) => {
    const rise = Math.abs(a.y - b.y) / 100;
    return rise + 0.05 * rise ** 2 + (rise > 0 ? 0.3 : 0);
  };
  const cheapest = (ways, lane) =>
    ways
      .map((way) => ({ before: way, cost: way.cost + bendCost(way.lane, lane) }))
      .reduce((best, way) => (way.cost < best.cost ? way : best));
  let ways = [{ lane: start, cost: 0 }];
  for (let step = 1; step < count; step += 1) {
    const column = from.column + step * direction;
    const direct = Math.round(2 * (from.row + ((to.row - from.row) * step) / count));
    const choices = Array.from({ length: 2 * DETOUR + 1 }, (_, index) => lanes.at(column, direct - DETOUR + index));
    ways = choices.filter(Boolean).map((lane) => {
      const { before, cost } = cheapest(ways, lane);
      const isForeign = lane.owner !== undefined && lane.owner !== from.group && lane.owner !== to.group;
      const crowding = (1 + 5 * lane.passes.length) / lane.room + (lane.isCrossed ? 1.5 : 0);
      return { lane, column, before, cost: cost + crowding + (isForeign ? 3 : 0) };
    });
  }
  const found = [];
  for (let way = cheapest(ways, end).before; way.before; way = way.before) {
    found.unshift(way);
  }
  return found;
}

/** A curve that begins and ends horizontally. Between points above each other, it bulges by `bulge`. */
function bend(from, to, bulge = 0) {
  const x = (from.x + to.x) / 2 + bulge;
  return [from, { x, y: from.y }, { x, y: to.y }, to];
}

/** The space that the title of a frame needs at most. */
const titleOf = (name, { x, y }) => ({
  x: x + SIZES.frame.padding,
  y,
  width: Math.min(SIZES.vertex.width, 20 + 8 * name.length),
  height: SIZES.frame.title,
});

/**
 * The line between vertices in neighbouring rows of a column; null for others, and if the title of a frame leaves no room.
 * @param {{from: string, to: string}} link
 * @param {Layout} layout
 */
function verticalRoute({ from, to }, { cells, boxes, frames, used }) {
  const [a, b] = [cells.get(from), cells.get(to)];
  const down = b.row - a.row;
  const lower = down > 0 ? b : a;
  const frame = frames.get(lower.group);
  const { width, height } = SIZES.vertex;
  const hasTitle = frame?.top === lower.row && frame.left === lower.column;
  // Beside a title, the label needs the gap to the next column.
  const isBlocked = hasTitle && (titleOf(lower.group, frame).width > width - 38 || a.column === used.right);
  if (a.column !== b.column || Math.abs(down) !== 1 || isBlocked) {
    return null;
  }
  // The two directions are beside each other.
  const x = boxes.get(from).x + (hasTitle ? width - 26 : width / 2) + (down * SPACING) / 2;
  const start = { x, y: boxes.get(from).y + (down > 0 ? height : 0) };
  const end = { x, y: boxes.get(to).y + (down > 0 ? -ARROWHEAD : height + ARROWHEAD) };
  return [[start, start, end, end]];
}

/**
 * The lanes of a link, from the side of its client to that of its server.
 * @param {{from: string, to: string}} link
 * @param {Layout} layout
 * @returns {Pass[]}
 */
function passesOf({ from, to }, { cells, boxAt, used }, lanes) {
  const [a, b] = [cells.get(from), cells.get(to)];
  const across = Math.sign(b.column - a.column);
  // Within a column, a line leaves and enters on the same side, which is not the edge of the picture.
  const leaves = across || (a.column === used.right && a.column > used.left ? -1 : 1);
  const enters = -across || leaves;
  const edge = (column, side) => boxAt({ column, row: 0 }).x + (side > 0 ? SIZES.vertex.width : 0);
  const [start, end] = [lanes.side(from, leaves), lanes.side(to, enters)];
  const between = lanesBetween(a, b, start, end, lanes);
  return [
    { lane: start, xs: [edge(a.column, leaves)] },
    ...between.map(({ lane, column }) => ({ lane, xs: [edge(column, -across), edge(column, across)] })),
    { lane: end, xs: [edge(b.column, enters) + enters * ARROWHEAD] },
  ];
}

/**
 * Puts the lines of a lane beside each other, in the order in which they come and go. A straight one is in the middle if there is room.
 * @param {Lane} lane
 */
function spread({ y, room, passes }) {
  const last = passes.length - 1;
  const spacing = Math.min(SPACING, room / Math.max(1, last));
  const straight = passes.sort((a, b) => a.order - b.order).findIndex(({ order }) => order === 2 * y);
  const wish = y - spacing * (straight < 0 ? last / 2 : straight);
  const first = Math.max(y - room / 2, Math.min(wish, y + room / 2 - spacing * last));
  passes.forEach((pass, index) => (pass.y = first + spacing * index));
}

/**
 * The curves of all links by their keys, each with a start, two control points and an end. Links of a vertex to itself have none.
 * @param {{from: string, to: string}[]} links
 * @param {Layout} layout
 * @returns {Map<string, Point[][]>}
 */
function routesOf(links, layout) {
  const lanes = createLanes(layout);
  const [routes, lines] = [new Map(), new Map()];
  const drawn = links.filter(({ from, to }) => from !== to);
  for (const link of drawn) {
    const route = verticalRoute(link, layout);
    if (route) {
      const [a, b] = [layout.cells.get(link.from), layout.cells.get(link.to)];
      lanes.at(a.column, a.row + b.row).isCrossed = true;
      routes.set(linkKey(link), route);
    }
  }
  for (const link of drawn.filter((one) => !routes.has(linkKey(one)))) {
    const passes = passesOf(link, layout, lanes);
    passes.forEach((pass, index) => {
      pass.order = (passes[index - 1] ?? pass).lane.y + (passes[index + 1] ?? pass).lane.y;
      pass.lane.passes.push(pass);
    });
    lines.set(linkKey(link), passes);
  }
  [...lanes.all.values()].filter(Boolean).forEach(spread);
  for (const [key, passes] of lines) {
    const points = passes.flatMap(({ xs, y }) => xs.map((x) => ({ x, y })));
    const [first, last] = [points[0], points.at(-1)];
    const isLoop = Math.abs(last.x - first.x) === ARROWHEAD;
    const bulge = isLoop ? Math.sign(last.x - first.x) * Math.min(100, 50 + Math.abs(last.y - first.y) / 10) : 0;
    routes.set(key, points.slice(1).map((point, index) => bend(points[index], point, bulge)));
  }
  return routes;
}

/** The `d` of an SVG path. */
function pathOf(curves) {
  const text = ({ x, y }) => `${Math.round(x)} ${Math.round(y)}`;
  return `M${text(curves[0][0])}` + curves.map(([, ...points]) => `C${points.map(text).join(" ")}`).join("");
}

/**
 * The point of a curve at a time from 0 to 1.
 * @param {Point[]} curve
 * @param {number} time
 */
function pointOn([a, b, c, d], time) {
  const rest = 1 - time;
  const [wa, wb, wc, wd] = [rest ** 3, 3 * rest ** 2 * time, 3 * rest * time ** 2, time ** 3];
  return { x: wa * a.x + wb * b.x + wc * c.x + wd * d.x, y: wa * a.y + wb * b.y + wc * c.y + wd * d.y };
}

const overlap = (a, b) =>
  a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height;

/** The box around boxes and points. */
function boundsOf(things) {
  const [x, y] = ["x", "y"].map((axis) => things.reduce((least, thing) => Math.min(least, thing[axis]), things[0]?.[axis] ?? 0));
  const width = things.reduce((most, thing) => Math.max(most, thing.x + (thing.width ?? 0) - x), 1);
  const height = things.reduce((most, thing) => Math.max(most, thing.y + (thing.height ?? 0) - y), 1);
  return { x, y, width, height };
}

/** Boxes, which can be asked for those that overlap another one. */
function createSpace() {
  const squares = new Map();
  const squaresOf = ({ x, y, width, height }) => {
    const lists = [];
    for (let column = Math.floor(x / SQUARE); column * SQUARE <= x + width; column += 1) {
      for (let row = Math.floor(y / SQUARE); row * SQUARE <= y + height; row += 1) {
        const key = column * 65536 + row;
        lists.push(squares.get(key) ?? squares.set(key, []).get(key));
      }
    }
    return lists;
  };
  return {
    add: (box) => squaresOf(box).forEach((list) => list.push(box)),
    within: (box) => squaresOf(box).flatMap((list) => list.filter((other) => overlap(box, other))),
  };
}

/**
 * Where the label of a line may be, the best places first.
 * @param {Point[][]} curves
 * @returns {Place[]}
 */
function placesOn(curves, rows) {
  const { vertex, gap, label } = SIZES;
  const [width, height] = [label.width, rows * label.line + 4];
  const [start, , , end] = curves[0];
  if (start.x === end.x) {
    const y = (start.y + end.y + Math.sign(end.y - start.y) * ARROWHEAD - height) / 2;
    const sides = [{ x: start.x + 9, anchor: "start" }, { x: start.x - 9 - width, anchor: "end" }];
    return sides.map((side) => ({ ...side, y, width, height, split: 0 }));
  }
  const pitch = vertex.width + gap.x;
  // The last curve leads to the server, where the figures belong.
  const places = [...curves].reverse().slice(0, 7).flatMap((curve) =>
    [0.5, 0.42, 0.58, 0.34, 0.66].map((time) => {
      const { x, y } = pointOn(curve, time);
      // Between two columns, a label has room only in the middle.
      const middle = Math.round((x + gap.x / 2) / pitch) * pitch - gap.x / 2;
      const place = { x: (Math.abs(x - middle) < 30 ? middle : x) - width / 2, width, anchor: "middle" };
      return Math.abs(curve[3].y - curve[0].y) > SPACING
        ? { ...place, y: y - height / 2, height, split: 0, isChip: true }
        : { ...place, y: y - label.line - 6, height: height + 8, split: 8 };
    }),
  );
  return places.sort((a, b) => b.split - a.split);
}

/** Points on all lines, each with the key of its link. */
function spaceOfLines(routes) {
  const lines = createSpace();
  for (const [key, curves] of routes) {
    // An arrowhead counts as more points than a label may cover.
    for (let index = 0; index <= MAX_COVERED; index += 1) {
      lines.add({ ...curves.at(-1)[3], width: 1, height: 1, key });
    }
    for (const curve of curves) {
      const count = Math.min(30, Math.ceil(Math.hypot(curve[3].x - curve[0].x, curve[3].y - curve[0].y) / 20));
      for (let index = 0; index < count; index += 1) {
        const { x, y } = pointOn(curve, (index + 0.5) / count);
        lines.add({ x, y, width: 1, height: 1, key });
      }
    }
  }
  return lines;
}

/**
 * The places of labels, where they cover the fewest other lines. A label that would cover another one, a vertex or a title has none.
 * @param {{key: string, rows: number, rank: number}[]} labels the most important first; those with a rank never give way to lines
 * @param {Map<string, Point[][]>} routes
 * @param {Layout} layout
 * @returns {Map<string, Place>}
 */
function labelPlaces(labels, routes, { boxes, frames, grid }) {
  const [taken, lines] = [createSpace(), spaceOfLines(routes)];
  boxes.forEach((box) => taken.add(box));
  frames.forEach((frame, name) => taken.add(titleOf(name, frame)));
  // A label beside the outer columns would make a picture smaller that has the window's width.
  const all = boundsOf([...boxes.values()]);
  const isWide = all.width > grid.right * (SIZES.vertex.width + SIZES.gap.x);
  const isInside = ({ x, width }) => !isWide || (x >= all.x && x + width <= all.x + all.width);
  const places = new Map();
  for (const isCrowded of [false, true]) {
    for (const { key, rows, rank } of labels.filter((label) => !places.has(label.key))) {
      const free = placesOn(routes.get(key), rows).filter((place) => isInside(place) && taken.within(place).length === 0);
      const covered = free.map((place) => lines.within(place).filter((point) => point.key !== key).length);
      const least = Math.min(...covered);
      if (free.length > 0 && (isCrowded || rank > 0 || least <= MAX_COVERED)) {
        places.set(key, { ...free[covered.indexOf(least)], isCrowded });
        const { x, y, width, height } = places.get(key);
        taken.add({ x, y: y - LABEL_DISTANCE, width, height: height + 2 * LABEL_DISTANCE });
      }
    }
  }
  return places;
}

/**
 * The closest vertex in a direction, for the arrow keys.
 * @param {Map<string, Box>} boxes
 * @param {string} id
 * @param {[number, number]} direction such as [1, 0] for right
 * @returns {string | undefined}
 */
function neighbour(boxes, id, [dx, dy]) {
  const own = boxes.get(id);
  let best;
  for (const [other, box] of boxes) {
    const [x, y] = [box.x - own.x, box.y - own.y];
    const ahead = x * dx + y * dy;
    const aside = Math.abs(x * dy) + Math.abs(y * dx);
    const distance = ahead + 2 * aside;
    if (ahead > 0 && (!best || distance < best.distance)) {
      best = { id: other, distance };
    }
  }
  return best?.id;
}
