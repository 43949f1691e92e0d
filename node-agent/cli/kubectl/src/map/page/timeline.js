// An hour, a day or a week of the selected vertex or of the whole view, as three charts.
"use strict";

/**
 * The server's response: the types of `history.rs`.
 * @typedef {Summary & Connections & {isPartial: boolean}} Minute
 * @typedef {{step: number, end: number, isClient: boolean, points: (Minute | null)[], notes: string[]}} Course
 * @typedef {{style: string, value: (minute: Minute) => number | null, text: (value: number, minute: Minute) => string,
 *   isOptional: boolean}} Series `value` is null where it is not known; an optional series is left out while it has nothing but zeros
 * @typedef {{title: string, scale: (value: number) => string, series: Series[]}} Chart
 */

/** @typedef {{from: number, until: number}} Period in seconds since 1970 */

/** The lengths of the time line in seconds, the shortest first. */
const SPANS = { hour: 3600, day: 86_400, week: 604_800 };

/** A time such as `2027-01-31T14:05:00Z`. */
const isoText = (seconds) => new Date(seconds * 1000).toISOString().replace(".000", "");

/** The parameters of a request about a period. */
const periodQuery = (period) => (period ? { since: String(period.until - period.from), until: String(period.until) } : {});

/** Milliseconds between two requests. */
const COURSE_INTERVAL = 20_000;

/** Series with these styles only mark their minutes above the lines, which their values would flatten. */
const MARKS = ["unknown", "waiting"];

/** The part of a chart's height that is left for marks. */
const MARK_HEIGHT = 0.2;

/** @param {number} share */
const percentText = (share) => shareText(share) || "0 %";

/**
 * The charts for some minutes. Where no requests or turns are counted, the rate is that of new connections.
 * @param {Minute[]} minutes
 * @returns {Chart[]}
 */
function chartsOf(minutes) {
  /** @type {(style: string, value: Series["value"], text: Series["text"], isOptional?: boolean) => Series} */
  const series = (style, value, text, isOptional = true) => ({ style, value, text, isOptional });
  /** @param {Minute} one */
  const isCounted = (one) => one.requests + one.turns > 0;
  const rates = [
    series("plain", (one) => one.requests, (rate) => perSecondText(rate, " req")),
    series("turns", (one) => one.turns, (rate) => perSecondText(rate, " turns")),
  ];
  const connections = series("plain", (one) => one.opened, (rate) => perSecondText(rate, " connections"), false);
  const errors = [
    series("erring", (one) => (isCounted(one) && errorsText(one) !== "?" ? errorShare(one) : null), (_, one) => errorsText(one), false),
    series("failing", (one) => (one.opened + one.failed > 0 ? failedShare(one) : null), (share) => `${percentText(share)} not connected`),
    series("unknown", (one) => unknownShare(one) || null, (share) => `${percentText(share)} unknown`),
  ];
  const times = [
    series("plain", (one) => one.requestSeconds, timeText),
    series("turns", (one) => one.turnSeconds, (seconds) => `turns ${timeText(seconds)}`),
    series("waiting", (one) => one.waitedSeconds || null, (seconds) => `waiting ${timeText(seconds)}`),
  ];
  /** @param {Series[]} all */
  const used = (all) => all.filter(({ value, isOptional }) => minutes.some((one) => (isOptional ? value(one) > 0 : value(one) !== null)));
  return [
    { title: "Rate", scale: perSecondText, series: used(minutes.some(isCounted) ? rates : [connections]) },
    { title: "Errors", scale: percentText, series: used(errors) },
    { title: "Latency", scale: timeText, series: used(times) },
  ];
}

/**
 * The `d` of a line in a box that is as wide as the number of values, and 1 high. It is broken where a value is not known.
 * @param {(number | null)[]} values
 * @param {number} top the value at the upper edge
 */
function lineOf(values, top) {
  const step = (value, index) => `${(values[index - 1] ?? null) === null ? "M" : "L"}${index} ${(1 - value / (top || 1)).toFixed(3)}h1`;
  return values.map((value, index) => (value === null ? "" : step(value, index))).join("");
}

/**
 * The time line in the page.
 * @param {(period: Period) => void} show is called with the point that the user has picked
 */
function createTimeline(show) {
  /** @type {Course} */
  let course = { step: 60, end: 0, isClient: false, points: [], notes: [] };
  let [query, name, askedAt] = ["", "", -Infinity];
  /** @type {number | null} The index of the minute that the user points at. */
  let chosen = null;
  /** @type {Period | null} The one that the map shows. */
  let shown = null;
  /** The words for its length, such as `Last hour`. */
  let heading = "";

  /** @returns {Period} */
  const periodAt = (index) => {
    const until = course.end - (course.points.length - 1 - index) * course.step;
    return { from: until - course.step, until };
  };
  const pick = () => course.points.length > 0 && show(periodAt(chosen ?? course.points.length - 1));

  /** @param {number | null} index */
  function choose(index) {
    chosen = index === null ? null : Math.max(0, Math.min(course.points.length - 1, index));
    draw();
  }

  function createChart() {
    const picture = svgElement("svg");
    setAttributes(picture, { preserveAspectRatio: "none", "aria-hidden": true });
    const point = ({ clientX }) => {
      const { left, width } = picture.getBoundingClientRect();
      choose(Math.floor(((clientX - left) / width) * course.points.length));
    };
    picture.addEventListener("pointermove", point);
    picture.addEventListener("click", (event) => {
      point(event);
      pick();
    });
    picture.addEventListener("pointerleave", () => choose(null));
    return element("figure", "", [element("figcaption"), picture, element("span", "top")]);
  }

  /**
   * @param {HTMLElement} node
   * @param {Chart} chart
   */
  function updateChart(node, { title, scale, series }) {
    const [caption, picture, topNode] = node.children;
    const { points } = course;
    const values = series.map(({ value }) => points.map((one) => (one ? value(one) : null)));
    const top = Math.max(0, ...values.filter((_, index) => !MARKS.includes(series[index].style)).flat());
    const present = series.map(({ style, text }, index) => ({ style, text, value: values[index].at(chosen ?? -1) }));
    const texts = present.filter(({ value }) => value !== null).map(({ style, text, value }) => element("span", style, [text(value, points.at(chosen ?? -1))]));
    caption.replaceChildren(title, ...(texts.length > 0 ? texts : [element("span", "", ["not known"])]).flatMap((text) => [" ", text]));
    setText(topNode, top > 0 ? scale(top) : "");
    /** @param {(number | null)[]} all */
    const marks = (all) => all.map((value, index) => (value === null ? "" : `M${index} ${-MARK_HEIGHT / 1.5}h1`)).join("");
    const isShown = ({ from, until }) => shown !== null && until > shown.from && from < shown.until;
    const paths = [
      ["gaps", points.map((one, index) => (!one || one.isPartial ? `M${index} 0h1v1h-1z` : "")).join("")],
      ["shown", points.map((_, index) => (isShown(periodAt(index)) ? `M${index} 0h1v1h-1z` : "")).join("")],
      ...series.map(({ style }, index) => [style, MARKS.includes(style) ? marks(values[index]) : lineOf(values[index], top)]).reverse(),
      ["cursor", chosen === null ? "" : `M${chosen + 0.5} 0v1`],
    ];
    setAttributes(picture, { viewBox: `0 ${-MARK_HEIGHT} ${points.length || 1} ${1 + MARK_HEIGHT}` });
    showItems(picture, paths, ([style]) => style, () => svgElement("path"), (path, [style, d]) => setAttributes(path, { class: style, d }));
  }

  function draw() {
    const { points, isClient, notes } = course;
    const title = `${heading}: ${isClient ? "calls of " : ""}${name}`;
    const { from, until } = periodAt(chosen ?? points.length - 1);
    const partial = points.at(chosen ?? -1)?.isPartial ? ", not of all nodes" : "";
    setText(byId("timeline-title"), title);
    setAttributes(byId("timeline-title"), { title });
    setText(byId("timeline-notes"), notes.length > 0 ? "Shaded times are incomplete. Point here for the reason." : "");
    setAttributes(byId("timeline-notes"), { title: notes.join("\n") });
    const time = `${isoText(from).slice(5, 16).replace("T", " ")} to ${isoText(until).slice(11, 16)} UTC`;
    setText(byId("timeline-time"), points.length > 0 ? time + partial : "");
    showItems(byId("charts"), chartsOf(points.filter(Boolean)), (chart) => chart.title, createChart, updateChart);
  }

  byId("charts").addEventListener("blur", () => choose(null));
  byId("charts").addEventListener("keydown", ({ key }) => {
    if (key === "ArrowLeft" || key === "ArrowRight") {
      choose((chosen ?? course.points.length - 1) + (key === "ArrowLeft" ? -1 : 1));
    } else if (key === "Enter") {
      pick();
    }
  });

  return {
    /**
     * Asks for the time line of a vertex, or else of namespaces, unless that has happened lately.
     * @param {VertexRow | undefined} vertex
     * @param {{namespaces: Set<string> | null, span: string, period: Period | null}} state
     */
    async follow(vertex, { namespaces, span, period }) {
      const names = [...(namespaces ?? [])];
      // It ends now, unless the period would then be left out.
      const isEarlier = period !== null && period.from < Date.now() / 1000 - SPANS[span] + 60;
      const until = isEarlier ? String(Math.ceil(period.until / SPANS.hour) * SPANS.hour) : "";
      const wanted = String(new URLSearchParams({ selected: vertex?.id ?? "", namespaces: names.join(","), since: String(SPANS[span]), until }));
      heading = `${isEarlier ? "That" : "Last"} ${span}`;
      if (String(Object.values(period ?? {})) !== String(Object.values(shown ?? {}))) {
        shown = period;
        draw();
      }
      if (wanted === query && performance.now() - askedAt < COURSE_INTERVAL) {
        return;
      }
      const nothing = { ...course, isClient: false, points: [], notes: [] };
      if (wanted !== query) {
        [course, chosen, name] = [nothing, null, vertex ? fullName(vertex) : names.join(", ") || "all namespaces"];
        draw();
      }
      [query, askedAt] = [wanted, performance.now()];
      const answer = await fetch(`history?${wanted}`).then((one) => one.json()).catch(() => null);
      if (wanted === query) {
        course = answer ?? nothing;
        draw();
      }
    },
  };
}
