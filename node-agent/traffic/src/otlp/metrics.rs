//! Converts the agent's own metrics to OTLP, so that it and Prometheus have the same names and values. Pure.

use super::messages::{
    Attribute, CUMULATIVE, Distributions, HistogramPoint, Metric, Numbers, Point, SummaryPoint,
};
use prost::Message as _;
use skep_metrics::Exposition;
use skep_metrics::proto::{self, MetricFamily, MetricType};

/// The encoded metrics. `times` are the start of the counters and now, in nanoseconds since 1970.
pub(super) fn convert(metrics: Exposition, times: (u64, u64)) -> Vec<Vec<u8>> {
    metrics.into_families().iter().map(|family| metric(family, times).encode_to_vec()).collect()
}

fn attributes(series: &proto::Metric) -> Vec<Attribute> {
    series.get_label().iter().map(|label| Attribute::text(label.name(), label.value())).collect()
}

fn histogram(series: &proto::Metric, (start, time): (u64, u64)) -> HistogramPoint {
    let histogram = series.get_histogram();
    let (buckets, count, mut below) = (histogram.get_bucket(), histogram.get_sample_count(), 0);
    let cumulative = buckets.iter().map(proto::Bucket::cumulative_count).chain([count]);
    HistogramPoint {
        start,
        time,
        count,
        sum: Some(histogram.get_sample_sum()),
        bounds: buckets.iter().map(proto::Bucket::upper_bound).collect(),
        buckets: cumulative.map(|count| count.saturating_sub(std::mem::replace(&mut below, count))).collect(),
        attributes: attributes(series),
    }
}

fn metric(family: &MetricFamily, times @ (start, time): (u64, u64)) -> Metric {
    let mut metric =
        Metric { name: family.name().to_owned(), description: family.help().to_owned(), ..Metric::default() };
    let all = family.get_metric().iter();
    let point = |series, value| Point { start, time, value: Some(value), attributes: attributes(series) };
    match family.get_field_type() {
        MetricType::COUNTER => {
            let points = all.map(|series| point(series, series.get_counter().get_value())).collect();
            metric.sum = Some(Numbers { points, temporality: CUMULATIVE, is_monotonic: true });
        }
        MetricType::HISTOGRAM => {
            let points = all.map(|series| histogram(series, times).encode_to_vec()).collect();
            metric.histogram = Some(Distributions { points, temporality: CUMULATIVE });
        }
        MetricType::SUMMARY => {
            let encode = |series: &proto::Metric| {
                let (count, sum) = (series.get_summary().sample_count(), series.get_summary().sample_sum());
                SummaryPoint { start, time, count, sum, attributes: attributes(series) }.encode_to_vec()
            };
            metric.summary =
                Some(Distributions { points: all.map(encode).collect(), ..Distributions::default() });
        }
        MetricType::GAUGE | MetricType::UNTYPED => {
            let points = all.map(|series| point(series, series.get_gauge().get_value())).collect();
            metric.gauge = Some(Numbers { points, ..Numbers::default() });
        }
    }
    metric
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_metrics::Kind;

    #[test]
    fn labels_stay_text_and_buckets_stop_being_cumulative() {
        let (mut out, label) = (Exposition::default(), "a\",b=\"c\\\n# HELP x} 1");
        out.family("empty", Kind::Counter, "Nothing.");
        out.family("calls_total", Kind::Counter, "Calls.").sample(&[("route", label), ("code", "")], 0);
        out.family("seconds", Kind::Histogram, "Time.").histogram(
            &[("route", label)],
            [(0.5, 1), (2.0, 3)],
            (7.25, 7),
        );
        let metrics = convert(out, (1, 2));
        let [calls, seconds] =
            &metrics.iter().map(|bytes| Metric::decode(&bytes[..]).unwrap()).collect::<Vec<_>>()[..]
        else {
            panic!()
        };
        let attributes = vec![Attribute::text("route", label), Attribute::text("code", "")];
        assert_eq!(
            calls.sum.as_ref().unwrap().points,
            [Point { start: 1, time: 2, value: Some(0.0), attributes }]
        );
        let point = HistogramPoint::decode(&seconds.histogram.as_ref().unwrap().points[0][..]).unwrap();
        assert_eq!(
            (point.bounds, point.buckets, point.count, point.sum),
            (vec![0.5, 2.0], vec![1, 2, 4], 7, Some(7.25))
        );
        assert_eq!(point.attributes, [Attribute::text("route", label)]);
    }
}
