//! The charts of `report.html`, as SVG.

use std::collections::BTreeMap;

use maud::Markup;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::measure::{SERIES_STEP_US, SeriesPoint};
use crate::page::chart::{BLUE as WRITES, CREAM, ChartArea, FONT, GRID, ORANGE, PINK, RED as FAULT, in_two_widths};
use crate::report::RunReport;

/// Maximum number of steps in a timeline. A longer run is shown in longer steps.
const STEPS_MAX: usize = 600;
/// The phases of a recovery.
pub(crate) const PHASES: [(&str, RGBColor); 3] = [
    ("until the first write", PINK),
    ("until service is sustained", ORANGE),
    ("until all copies have caught up", CREAM),
];

/// A mode, with the median of each latency in its runs and its worst loss.
struct Mode<'a> {
    name: &'a str,
    median_ms: f64,
    slow_ms: f64,
    lost: f64,
}

fn by_mode(runs: &[RunReport]) -> Vec<Mode<'_>> {
    let mut figures: BTreeMap<&str, [Vec<f64>; 3]> = BTreeMap::new();
    for r in runs {
        let Some(costs) = &r.costs else { continue };
        let [median, slow, lost] = figures.entry(&r.mode).or_default();
        median.extend(costs.latency.as_ref().map(|l| l.p50_ms));
        slow.extend(costs.latency_with_slow_replica.as_ref().map(|l| l.p50_ms));
        lost.push(r.rpo.writes as f64);
    }
    let modes = figures.into_iter().filter_map(|(name, mut figures)| {
        figures.iter_mut().for_each(|all| all.sort_by(f64::total_cmp));
        let [median, slow, lost] = figures;
        let middle = |all: &[f64]| all.get(all.len() / 2).copied();
        Some(Mode { name, median_ms: middle(&median)?, slow_ms: middle(&slow)?, lost: *lost.last()? })
    });
    let mut modes: Vec<Mode<'_>> = modes.collect();
    modes.sort_by(|a, b| a.median_ms.total_cmp(&b.median_ms));
    modes
}

/// Writes each name above its point. A name that would cover another one moves up, and gets a line to its point.
fn label<'a>(
    area: &ChartArea<'_>,
    points: impl Iterator<Item = (&'a str, (i32, i32), RGBColor)>,
) -> anyhow::Result<()> {
    let mut placed: Vec<(i32, i32, i32)> = Vec::new();
    for (name, (x, y), color) in points {
        let half_width = 4 * i32::try_from(name.len())? + 2;
        // It must not cover the numbers on the left axis.
        let middle = x.max(60 + half_width);
        let mut bottom = y - 9;
        while placed
            .iter()
            .any(|(at, other, half)| (at - middle).abs() < half + half_width && (other - bottom).abs() < 15)
        {
            bottom -= 16;
        }
        placed.push((middle, bottom, half_width));
        area.draw(&PathElement::new([(x, y - 7), (x, bottom + 2)], color.mix(0.35)))?;
        let style = FONT.into_font().color(&color).pos(Pos::new(HPos::Center, VPos::Bottom));
        area.draw(&Text::new(name, (middle, bottom), style))?;
    }
    Ok(())
}

/// Draws the latency of each mode against its loss.
pub(crate) fn modes(runs: &[RunReport]) -> anyhow::Result<Markup> {
    let modes = by_mode(runs);
    let latencies = || modes.iter().flat_map(|m| [m.median_ms, m.slow_ms]);
    // The axis has its labels at the powers of ten, so it begins below one.
    let power = |exponent: f64| 10f64.powf(exponent);
    let least = power(latencies().fold(1e3, f64::min).max(0.01).log10().floor()) / 1.5;
    let most = latencies().fold(least * 15.0, f64::max) * 2.0;
    let top = modes.iter().map(|m| m.lost).fold(4.0, f64::max) * 1.3;
    in_two_widths(340, |area, labels| {
        let mut chart = ChartBuilder::on(area);
        chart.margin(12).x_label_area_size(44).y_label_area_size(56);
        let mut chart = chart.build_cartesian_2d((least..most).log_scale(), -top / 12.0..top)?;
        let mut mesh = chart.configure_mesh();
        mesh.x_desc("median write latency in ms (logarithmic)").y_desc("acknowledged writes lost");
        mesh.x_label_formatter(&f64::to_string).y_label_formatter(&|n| format!("{n:.0}")).x_labels(labels).y_labels(6);
        mesh.label_style(FONT).bold_line_style(GRID).light_line_style(TRANSPARENT).draw()?;
        chart.draw_series(
            modes.iter().map(|m| PathElement::new([(m.median_ms, m.lost), (m.slow_ms, m.lost)], WRITES.mix(0.3))),
        )?;
        chart.draw_series(modes.iter().map(|m| Circle::new((m.median_ms, m.lost), 6, WRITES.filled())))?;
        chart.draw_series(modes.iter().map(|m| Circle::new((m.slow_ms, m.lost), 4, FAULT.stroke_width(2))))?;
        // A slow replica gets a label of its own only where it makes a difference.
        let slow = modes.iter().filter(|m| m.slow_ms > 1.5 * m.median_ms).map(|m| (m.name, (m.slow_ms, m.lost), FAULT));
        let points = modes.iter().map(|m| (m.name, (m.median_ms, m.lost), WRITES)).chain(slow);
        label(area, points.map(|(name, point, color)| (name, chart.backend_coord(&point), color)))
    })
}

/// A fault in the chart of a run.
pub(crate) struct ChartFault {
    pub(crate) at_s: f64,
    /// The length of each of the [`PHASES`] since the fault.
    pub(crate) lengths_s: [Option<f64>; 3],
}

/// Draws the acknowledged writes of a run over time, with each fault and the phases of its recovery.
pub(crate) fn timeline(
    series: &[SeriesPoint],
    end: f64,
    writes_per_second: u32,
    faults: &[ChartFault],
) -> anyhow::Result<Markup> {
    // The texts count from the first fault, too.
    let origin = faults.first().map_or(0.0, |fault| fault.at_s);
    let faults: Vec<_> = faults.iter().map(|fault| ChartFault { at_s: fault.at_s - origin, ..*fault }).collect();
    let end = end - origin;
    let mut points = Vec::new();
    // Leave out the start of the cluster, before the load.
    let series: Vec<_> = series.iter().skip_while(|step| step.acked == 0).collect();
    for steps in series.chunks(series.len().div_ceil(STEPS_MAX).max(1)) {
        let length_s = steps.len() as f64 * SERIES_STEP_US as f64 / 1e6;
        let rate = steps.iter().map(|step| step.acked).sum::<u64>() as f64 / length_s;
        points.extend(
            steps.first().map(|step| step.at_s - origin).into_iter().flat_map(|at| [(at, rate), (at + length_s, rate)]),
        );
    }
    let start =
        faults.iter().fold(series.first().map_or(0.0, |step| step.at_s - origin), |start, fault| fault.at_s.min(start));
    // The backlog after an outage arrives in a burst. It would flatten the rest of the chart, so it is cut off.
    let top = 2.0 * f64::from(writes_per_second);
    in_two_widths(190, |area, labels| {
        let mut chart = ChartBuilder::on(area);
        chart.margin(10).x_label_area_size(40).y_label_area_size(60);
        let mut chart = chart.build_cartesian_2d(start..end, 0.0..top)?;
        for ChartFault { at_s: fault, lengths_s: lengths } in &faults {
            let phases = lengths.iter().copied().zip(PHASES).rev().filter_map(|(length, (_, color))| {
                Some(Rectangle::new([(*fault, 0.0), ((fault + length?).min(end), top)], color.filled()))
            });
            chart.draw_series(phases)?;
        }
        let mut mesh = chart.configure_mesh();
        mesh.x_labels(labels)
            .x_desc(if faults.is_empty() { "seconds" } else { "seconds since the first fault" })
            .y_desc("writes per second")
            .y_labels(5)
            .y_label_formatter(&|n| format!("{n:.0}"));
        mesh.disable_x_mesh().label_style(FONT).bold_line_style(GRID).light_line_style(TRANSPARENT).draw()?;
        let line: Vec<_> = points.iter().map(|(at, rate)| (at.min(end), rate.min(top))).collect();
        chart.draw_series([PathElement::new(line, WRITES.stroke_width(2))])?;
        chart.draw_series(
            faults.iter().map(|fault| PathElement::new([(fault.at_s, 0.0), (fault.at_s, top)], FAULT.stroke_width(2))),
        )?;
        Ok(())
    })
}
