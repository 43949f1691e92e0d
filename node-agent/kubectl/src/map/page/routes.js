// The lines between vertices, the places of their labels, and the vertex next to another one. Pure, as layout.js.
"use strict";

/**
 * @typedef {{x: number, y: number}} Point
 * @typedef {Point & {width: number, height: number}} Box
 */

/** How far lines in the same lane are apart at most. */
const LANE = 10;

/** Size of the squares by which labels look for free space. */
const SQUARE = 128;

/** A small number that depends on a text only, from 0 to 1. */
function fraction(text) {
  let hash = 0;
  for (let index = 0; index < text.length; index += 1) {
    hash = (hash * 31 + text.charCodeAt(index)) % 1009;
  }
  return hash / 1008;
}

const middle = (box) => box.y + box.height / 2;
const rightEnd = (box) => box.x + box.width;

/**
 * The points that a line from a box to one on its right passes. It crosses columns in the lanes between their rows, not behind
 * vertices that it has nothing to do with.
 */
function waypoints(from, to, fromGroup, toGroup, shift) {
  const { gap, group } = SIZES;
  const start = { x: rightEnd(from), y: middle(from) };
  const end = { x: to.x, y: middle(to) };
  // The lane on the side of the box from which the line comes.
  const lane = (box, other) => {
    const below = middle(other) >= middle(box);
    return (below ? box.y + box.height + gap.y / 2 : box.y - gap.y / 2) + shift;
  };
  const points = [start];
  const enter = end.x - gap.x;
  const [border, begin] = [rightEnd(fromGroup), toGroup.x];
  if (begin < border) {
    // In the same group, or in one above or below, whose columns are at the same places.
    if (enter - start.x > gap.x) {
      const y = lane(to, from);
      points.push({ x: start.x + gap.x, y }, { x: enter, y });
    }
  } else {
    if (start.x + gap.x < border) {
      const y = lane(from, to);
      points.push({ x: start.x + gap.x, y }, { x: border, y });
    }
    if (enter > begin + group.padding) {
      const y = lane(to, from);
      points.push({ x: begin, y }, { x: enter, y });
    }
  }
  return [...points, end];
}

/** A curve that begins and ends horizontally. */
function bend(from, to) {
  const half = (to.x - from.x) / 2;
  return [from, { x: from.x + half, y: from.y }, { x: to.x - half, y: to.y }, to];
}

/**
 * The curves of a link, each with a start, two control points and an end.
 * @param {{from: string, to: string}} link
 * @param {ReturnType<typeof layOut>} layout
 */
function routeOf({ from, to }, layout) {
  const [a, b] = [layout.boxes.get(from), layout.boxes.get(to)];
  const groupOf = (id) => layout.groups.get(layout.cells.get(id).group);
  const shift = (fraction(`${from} ${to}`) - 0.5) * LANE;
  const curves = (points) => points.slice(1).map((point, index) => bend(points[index], point));
  if (b.x >= rightEnd(a)) {
    return curves(waypoints(a, b, groupOf(from), groupOf(to), shift));
  }
  if (a.x >= rightEnd(b)) {
    return curves(waypoints(b, a, groupOf(to), groupOf(from), shift).reverse());
  }
  // One is above the other.
  const x = Math.max(rightEnd(a), rightEnd(b)) + SIZES.gap.x / 2;
  const [start, end] = [a, b].map((box) => ({ x: rightEnd(box), y: middle(box) }));
  return [[start, { x, y: start.y }, { x, y: end.y }, end]];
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

/** Boxes that can be asked whether another one has space. */
function space() {
  const squares = new Map();
  const squaresOf = ({ x, y, width, height }) => {
    const names = [];
    for (let column = Math.floor(x / SQUARE); column * SQUARE <= x + width; column += 1) {
      for (let row = Math.floor(y / SQUARE); row * SQUARE <= y + height; row += 1) {
        names.push(`${column} ${row}`);
      }
    }
    return names;
  };
  return {
    add(box) {
      for (const square of squaresOf(box)) {
        squares.set(square, [...(squares.get(square) ?? []), box]);
      }
    },
    isFree: (box) =>
      squaresOf(box).every((square) => (squares.get(square) ?? []).every((other) => !overlap(box, other))),
  };
}

/**
 * The centers of labels on their links. Links whose label would cover another one or a vertex have none.
 * @param {Map<string, Point[][]>} routes curves by link
 * @param {Iterable<Box>} boxes what must not be covered
 * @returns {Map<string, Point>}
 */
function labelCenters(routes, boxes) {
  const taken = space();
  for (const box of boxes) {
    taken.add(box);
  }
  const { width, height } = SIZES.label;
  const centers = new Map();
  for (const [link, curves] of routes) {
    // The last curve leads to the server, where the figures belong.
    const ends = curves.length > 1 ? [curves.at(-1), curves[0]] : curves;
    const points = ends.flatMap((curve) => [0.5, 0.42, 0.58, 0.34, 0.66].map((time) => pointOn(curve, time)));
    const center = points.find(({ x, y }) => taken.isFree({ x: x - width / 2, y: y - height / 2, width, height }));
    if (center) {
      taken.add({ x: center.x - width / 2, y: center.y - height / 2, width, height });
      centers.set(link, center);
    }
  }
  return centers;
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
