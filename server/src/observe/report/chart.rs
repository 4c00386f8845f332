//! Draws one objective over the period.

use jiff::Timestamp;
use mainstay_backup::evidence::objectives::spans::{ObjectiveTotals, SpanTotals};
use mainstay_drill::page::chart::{BLUE, ChartArea, FONT, GRAY, GRID, PINK, RED, in_two_widths};
use mainstay_status::period::PeriodReport;
use maud::Markup;
use plotters::prelude::*;

/// The units of an axis, from the largest one: their length in seconds, their name, and the format of a time with that precision.
const UNITS: [(u64, &str, &str); 4] =
    [(86_400, "days", "%b %-d"), (3600, "hours", "%H:%M"), (60, "minutes", "%H:%M"), (1, "seconds", "%H:%M:%S")];
/// An axis uses the largest unit of which it has this many, so that its labels are whole numbers.
const UNITS_MIN: u64 = 10;

struct AxisUnit {
    us: u64,
    name: &'static str,
    /// The format of a time with this precision.
    format: &'static str,
}

fn unit(length_us: u64) -> AxisUnit {
    let [.., smallest] = UNITS;
    let (seconds, name, format) =
        UNITS.into_iter().find(|(s, ..)| length_us >= s * UNITS_MIN * 1_000_000).unwrap_or(smallest);
    AxisUnit { us: seconds * 1_000_000, name, format }
}

/// A single measurement.
pub(super) struct ChartPoint {
    pub(super) time_us: u64,
    pub(super) ms: u64,
    pub(super) is_upper_bound: bool,
}

/// Draws the highest value of each step, and the objective. Behind them, the height of a color is its share of the step.
pub(super) fn draw(
    period: &PeriodReport,
    track: fn(&SpanTotals) -> &ObjectiveTotals,
    points: &[ChartPoint],
) -> anyhow::Result<Markup> {
    let AxisUnit { us: x_unit_us, format, .. } = unit(period.to_us - period.from_us);
    // Round numbers on the axis are then round times.
    let origin_us = period.from_us - period.from_us % (x_unit_us * 60).min(86_400_000_000);
    let x = |us: u64| us.clamp(period.from_us, period.to_us).saturating_sub(origin_us) as f64 / x_unit_us as f64;
    let label = |x: &f64| {
        let us = origin_us as f64 + (x * x_unit_us as f64).round();
        Timestamp::from_microsecond(us as i64).map(|at| at.strftime(format).to_string()).unwrap_or_default()
    };
    let values = period.steps.iter().map(track).flat_map(|t| [t.worst_ms, t.objective_ms]).flatten();
    let top_ms = values.chain(points.iter().map(|point| point.ms)).fold(1000, u64::max);
    let AxisUnit { us: y_unit_us, name: y_name, .. } = unit(top_ms.saturating_mul(1000));
    let y = |ms: u64| ms as f64 * 1000.0 / y_unit_us as f64;
    let top = y(top_ms) * 1.15;
    // A line ends where a step has no value.
    let lines = |value: fn(&ObjectiveTotals) -> Option<u64>| {
        let stretches = period.steps.split(move |step| value(track(step)).is_none());
        let ends =
            move |step: &SpanTotals| [step.from_us, step.to_us].map(|us| (x(us), y(value(track(step)).unwrap_or(0))));
        stretches.filter(|steps| !steps.is_empty()).map(move |steps| steps.iter().flat_map(ends).collect::<Vec<_>>())
    };
    in_two_widths(210, |area: &ChartArea<'_>, labels| {
        let mut chart = ChartBuilder::on(area);
        chart.margin(10).margin_right(30).x_label_area_size(40).y_label_area_size(56);
        let mut chart = chart.build_cartesian_2d(x(period.from_us)..x(period.to_us), 0.0..top)?;
        // However short it was, a time that was missed or unknown must be visible.
        let height = |step: &SpanTotals, us: u64| {
            if us == 0 { 0.0 } else { top * (us as f64 / length_us(step) as f64).clamp(0.04, 1.0) }
        };
        let unknown =
            |step: &SpanTotals| (top - height(step, length_us(step).saturating_sub(track(step).measured_us)), top);
        let missed = |step: &SpanTotals| (0.0, height(step, track(step).missed_us.max(track(step).unrestorable_us)));
        for (range, color) in [(&unknown as &dyn Fn(&SpanTotals) -> (f64, f64), GRAY), (&missed, PINK)] {
            chart.draw_series(period.steps.chunk_by(|a, b| range(a) == range(b)).filter_map(|steps| {
                let first = steps.first()?;
                let last = steps.last()?;
                let (low, high) = range(steps.first()?);
                (low < high).then(|| Rectangle::new([(x(first.from_us), low), (x(last.to_us), high)], color.filled()))
            }))?;
        }
        let mut mesh = chart.configure_mesh();
        mesh.x_desc("UTC").y_desc(y_name).x_labels(labels).y_labels(5).x_label_formatter(&label);
        mesh.y_label_formatter(&|n| format!("{n:.1}").trim_end_matches(".0").to_owned());
        mesh.disable_x_mesh().label_style(FONT).bold_line_style(GRID).light_line_style(TRANSPARENT).draw()?;
        chart.draw_series(lines(|t| t.objective_ms).map(|line| PathElement::new(line, RED.stroke_width(1))))?;
        chart.draw_series(lines(|t| t.worst_ms).map(|line| PathElement::new(line, BLUE.stroke_width(2))))?;
        let style = |is_upper_bound| if is_upper_bound { BLUE.stroke_width(2) } else { BLUE.filled() };
        let dot = |point: &ChartPoint| Circle::new((x(point.time_us), y(point.ms)), 4, style(point.is_upper_bound));
        chart.draw_series(points.iter().map(dot))?;
        Ok(())
    })
}

const fn length_us(step: &SpanTotals) -> u64 {
    step.to_us - step.from_us
}
