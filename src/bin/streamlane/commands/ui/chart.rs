//! Draws line charts as inline SVG.

use maud::{Html, html};
use plotters::prelude::*;

/// The same colors as the legend in the style sheet.
const COLORS: [RGBColor; 3] = [
    RGBColor(0x3b, 0x6e, 0xf5),
    RGBColor(0x14, 0xa3, 0x7f),
    RGBColor(0xe5, 0x48, 0x4d),
];
const GRID: RGBAColor = RGBAColor(128, 136, 150, 0.22);
const SIZE: (u32, u32) = (600, 190);
/// The shortest time axis, so that the first few samples are not stretched across the chart.
const MIN_SECONDS: f64 = 60.0;

/// A label, and values with their age in seconds. `None` interrupts the line.
pub(super) type Series = (&'static str, Vec<Option<(f64, f64)>>);

pub(super) fn chart(title: &str, series: &[Series]) -> Html {
    let mut svg = String::new();
    let is_drawn = draw(&mut svg, series).is_ok();
    html! {
        section.card {
            h2 { span { (title) } @for (label, _) in series { small { (label) } } }
            // The SVG contains only numbers, never stored data.
            @if is_drawn { div role="img" aria-label=(title) { (Html::from_already_escaped(svg)) } }
        }
    }
}

fn draw(svg: &mut String, series: &[Series]) -> anyhow::Result<()> {
    let points = || series.iter().flat_map(|(_, points)| points).flatten();
    let seconds = points().map(|(age, _)| *age).fold(MIN_SECONDS, f64::max);
    let top = points().map(|(_, value)| *value).fold(4.0, f64::max) * 1.1;

    // Ticks are at round numbers of this unit.
    let unit = if seconds > 2.0 * MIN_SECONDS {
        60.0
    } else {
        1.0
    };

    let area = SVGBackend::with_string(svg, SIZE).into_drawing_area();
    let mut chart = ChartBuilder::on(&area)
        .margin(10)
        .margin_right(28)
        .x_label_area_size(24)
        .y_label_area_size(52)
        .build_cartesian_2d(-seconds / unit..0.0, 0.0..top)?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .max_light_lines(0)
        .bold_line_style(GRID)
        .axis_style(TRANSPARENT)
        .x_labels(7)
        .y_labels(5)
        .x_label_formatter(&|x| format_ago(-x * unit))
        .y_label_formatter(&|value| format_compact(*value))
        .draw()?;

    for ((_, points), color) in series.iter().zip(COLORS) {
        for run in points.split(Option::is_none).filter(|run| run.len() > 1) {
            let run = run.iter().flatten().map(|(age, y)| (-age / unit, *y));
            let line = AreaSeries::new(run, 0.0, color.mix(0.09));
            chart.draw_series(line.border_style(color.stroke_width(2)))?;
        }
    }

    Ok(area.present()?)
}

fn format_ago(seconds: f64) -> String {
    match seconds {
        ..0.5 => "now".into(),
        _ => format!(
            "-{}:{:02}",
            seconds.round() as i64 / 60,
            seconds.round() as i64 % 60
        ),
    }
}

fn format_compact(value: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (scale, unit) = units
        .into_iter()
        .find(|(scale, _)| value >= *scale)
        .unwrap_or((1.0, ""));
    format!("{}{unit}", (value / scale * 10.0).round() / 10.0)
}
