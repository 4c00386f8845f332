//! What all charts have in common. `page.css` replaces each of these colors on a dark screen.

use maud::{Markup, PreEscaped, html};
use plotters::coord::Shift;
use plotters::prelude::*;

pub const FONT: (&str, u32) = ("sans-serif", 15);
pub const GRID: RGBColor = RGBColor(228, 231, 235);
pub const BLUE: RGBColor = RGBColor(31, 95, 168);
pub const RED: RGBColor = RGBColor(178, 34, 34);
/// Colors for backgrounds. They differ in brightness, so that they can be told apart in a print without colors.
pub const PINK: RGBColor = RGBColor(240, 160, 155);
pub(crate) const ORANGE: RGBColor = RGBColor(250, 205, 140);
pub(crate) const CREAM: RGBColor = RGBColor(253, 244, 205);
pub const GRAY: RGBColor = RGBColor(217, 221, 227);

pub type ChartArea<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws a chart once for a page and once for a phone, where a scaled one could not be read. `draw` also gets the number of labels
/// that fit side by side.
pub fn in_two_widths(
    height: u32,
    draw: impl Fn(&ChartArea<'_>, usize) -> anyhow::Result<()>,
) -> anyhow::Result<Markup> {
    let svg = |width, labels| {
        let mut svg = String::new();
        let area = SVGBackend::with_string(&mut svg, (width, height)).into_drawing_area();
        draw(&area, labels)?;
        area.present()?;
        drop(area);
        anyhow::Ok(PreEscaped(svg))
    };
    Ok(html! { .wide { (svg(860, 10)?) } .narrow { (svg(380, 4)?) } })
}

/// Says what the colors of a chart mean.
pub fn legend<'a>(keys: impl IntoIterator<Item = (&'a str, RGBColor)>) -> Markup {
    html! {
        p.note.legend {
            @for (name, RGBColor(r, g, b)) in keys {
                span.key { svg viewBox="0 0 1 1" { rect width="1" height="1" fill=(format!("#{r:02X}{g:02X}{b:02X}")) {} } (name) }
            }
        }
    }
}
