//! Plots as inline SVG: lines over a linear or logarithmic axis, and bars. Colours are the classes `s0` to `s9` of the
//! page, so that they follow its light and dark styles.

use std::fmt::Write;

/// The number of colour classes in the page.
pub const COLOURS: usize = 10;

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 340.0;
const LEFT: f64 = 72.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 56.0;
const MAX_LOG_TICKS: usize = 8;

pub struct Axis {
    pub label: String,
    pub from: f64,
    pub to: f64,
    pub log: bool,
    /// Formats a tick.
    pub write: fn(f64) -> String,
}

pub struct Series {
    pub name: String,
    pub points: Vec<(f64, f64)>,
}

/// A mark of a scatter plot.
pub struct Point {
    pub x: f64,
    pub y: f64,
    pub title: String,
}

impl Axis {
    /// Has room for these finite values, of which there is at least one. It is logarithmic if they are positive and
    /// span two powers of ten.
    pub fn around(label: &str, values: impl Iterator<Item = f64> + Clone) -> Self {
        let (least, most) = (values.clone().fold(f64::MAX, f64::min), values.fold(f64::MIN, f64::max));
        if least > 0.0 && most / least >= 100.0 {
            let margin = 10f64.powf((most.log10() - least.log10()) / 20.0);
            let label = format!("{label} (log scale)");
            return Self { label, from: least / margin, to: most * margin, log: true, write: compact };
        }
        let margin = match (most - least) / 20.0 {
            margin if margin > most.abs() * 1e-9 => margin,
            _ if most == 0.0 => 1.0,
            _ => most.abs() / 10.0,
        };
        Self { label: label.to_owned(), from: least - margin, to: most + margin, log: false, write: compact }
    }

    /// The value's position along the axis, from 0 to 1.
    fn part(&self, value: f64) -> f64 {
        let scale = |value: f64| if self.log { value.max(f64::MIN_POSITIVE).log10() } else { value };
        let (from, to) = (scale(self.from), scale(self.to));
        ((scale(value) - from) / (to - from).max(f64::MIN_POSITIVE)).clamp(0.0, 1.0)
    }

    fn across(&self, value: f64) -> f64 {
        LEFT + self.part(value) * (WIDTH - LEFT - RIGHT)
    }

    fn down(&self, value: f64) -> f64 {
        TOP + (1.0 - self.part(value)) * (HEIGHT - TOP - BOTTOM)
    }

    fn ticks(&self) -> Vec<f64> {
        if self.log {
            let (from, to) = (self.from.log10().ceil() as i32, self.to.log10().floor() as i32);
            let step = to.abs_diff(from) as usize / MAX_LOG_TICKS + 1;
            return (from..=to).step_by(step).map(|power| 10f64.powi(power)).collect();
        }
        let step = nice_step((self.to - self.from) / 5.0);
        let first = (self.from / step).ceil() as i64;
        (first..).map(|at| at as f64 * step).take_while(|tick| *tick <= self.to + step * 1e-9).collect()
    }
}

/// Without the noise of floating-point steps, and with an exponent where that is shorter.
fn compact(value: f64) -> String {
    let rounded: f64 = format!("{value:.9e}").parse().unwrap_or(value);
    let (plain, scientific) = (rounded.to_string(), format!("{rounded:e}"));
    if plain.len() <= 6 || plain.len() <= scientific.len() { plain } else { scientific }
}

/// 1, 2 or 5 times a power of ten, at least `least`.
fn nice_step(least: f64) -> f64 {
    let power = 10f64.powf(least.max(f64::MIN_POSITIVE).log10().floor());
    [1.0, 2.0, 5.0, 10.0].map(|times| times * power).into_iter().find(|step| *step >= least).unwrap_or(least)
}

/// The end of an axis that begins at 0 and has room for `most`.
pub fn rounded_up(most: f64) -> f64 {
    let step = nice_step(most.max(1e-9) / 5.0);
    (most / step).ceil().max(1.0) * step
}

/// A figure with a head, lines and a legend.
pub fn lines(head: &str, about: &str, x: &Axis, y: &Axis, series: &[Series]) -> String {
    let mut svg = String::new();
    for (at, line) in series.iter().enumerate() {
        let points = line.points.iter().map(|(at_x, at_y)| format!("{:.1},{:.1}", x.across(*at_x), y.down(*at_y)));
        let points = points.collect::<Vec<_>>().join(" ");
        let _ = write!(
            svg,
            r#"<polyline class="line s{}" points="{points}"><title>{}</title></polyline>"#,
            at % COLOURS,
            escaped(&line.name)
        );
    }
    figure(head, about, x, y, series, &svg)
}

/// A figure with a dot for each point.
pub fn scatter(head: &str, x: &Axis, y: &Axis, points: &[Point]) -> String {
    let mut svg = String::new();
    for point in points {
        let (across, down, title) = (x.across(point.x), y.down(point.y), escaped(&point.title));
        let _ =
            write!(svg, r#"<circle class="dot" cx="{across:.1}" cy="{down:.1}" r="6"><title>{title}</title></circle>"#);
    }
    figure(head, "", x, y, &[], &svg)
}

/// A figure with stacked columns. All series have the same x values, at least 1 apart.
pub fn stacked(head: &str, about: &str, x: &Axis, y: &Axis, series: &[Series]) -> String {
    let mut svg = String::new();
    let mut sums = vec![0.0; series.first().map_or(0, |first| first.points.len())];
    for (index, layer) in series.iter().enumerate() {
        for ((at, value), sum) in layer.points.iter().zip(&mut sums).filter(|((_, value), _)| *value > 0.0) {
            let (left, top) = (x.across(at - 0.4), y.down(*sum + value));
            let (width, height) = (x.across(at + 0.4) - left, y.down(*sum) - top);
            *sum += value;
            let _ = write!(
                svg,
                r#"<rect class="bar s{}" x="{left:.1}" y="{top:.1}" width="{width:.1}" height="{height:.1}"><title>{}: {value:.1}</title></rect>"#,
                index % COLOURS,
                escaped(&layer.name)
            );
        }
    }
    figure(head, about, x, y, series, &svg)
}

/// Adds axes, a caption and a legend to the marks that draw the series.
fn figure(head: &str, about: &str, x: &Axis, y: &Axis, series: &[Series], marks: &str) -> String {
    let mut svg = String::new();
    let floor = HEIGHT - BOTTOM;
    for tick in y.ticks() {
        let at = y.down(tick);
        let _ = write!(svg, r#"<line class="grid" x1="{LEFT}" x2="{}" y1="{at:.1}" y2="{at:.1}"/>"#, WIDTH - RIGHT);
        let _ = write!(
            svg,
            r#"<text class="tick" x="{}" y="{:.1}" text-anchor="end">{}</text>"#,
            LEFT - 8.0,
            at + 4.0,
            (y.write)(tick)
        );
    }
    for tick in x.ticks() {
        let at = x.across(tick);
        let _ = write!(svg, r#"<line class="grid" x1="{at:.1}" x2="{at:.1}" y1="{TOP}" y2="{floor}"/>"#);
        let _ = write!(
            svg,
            r#"<text class="tick" x="{at:.1}" y="{}" text-anchor="middle">{}</text>"#,
            floor + 21.0,
            (x.write)(tick)
        );
    }
    let _ = write!(svg, r#"<line class="axis" x1="{LEFT}" x2="{}" y1="{floor}" y2="{floor}"/>"#, WIDTH - RIGHT);
    let _ = write!(
        svg,
        r#"<text class="label" x="{}" y="{}" text-anchor="end">{}</text>"#,
        WIDTH - RIGHT,
        HEIGHT - 6.0,
        escaped(&x.label)
    );
    svg.push_str(marks);
    let legend = series
        .iter()
        .enumerate()
        .map(|(at, line)| format!(r#"<span><i class="s{}"></i>{}</span>"#, at % COLOURS, escaped(&line.name)));
    format!(
        r#"<figure><figcaption><b>{}</b> {}</figcaption><p class="y">{}</p><svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{}">{svg}</svg><p class="legend">{}</p></figure>"#,
        escaped(head),
        escaped(about),
        escaped(&y.label),
        escaped(head),
        legend.collect::<String>()
    )
}

/// One bar per name, from 0, with its value formatted by `write`.
pub fn bars(head: &str, about: &str, values: &[(String, f64)], write: fn(f64) -> String) -> String {
    const ROW: f64 = 26.0;
    const NAMES: f64 = 104.0;
    const NUMBERS: f64 = 84.0;
    const BAR_WIDTH: f64 = 360.0;
    let most = values.iter().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
    let height = ROW * values.len() as f64;
    let mut svg = String::new();
    for (at, (name, value)) in values.iter().enumerate() {
        let (top, width) = (ROW * at as f64, (value / most * (BAR_WIDTH - NAMES - NUMBERS)).max(1.0));
        let text = top + ROW / 2.0 + 4.0;
        let _ = write!(
            svg,
            r#"<text class="tick" x="{}" y="{text}" text-anchor="end">{}</text>"#,
            NAMES - 8.0,
            escaped(name)
        );
        let _ = write!(
            svg,
            r#"<rect class="bar s{}" x="{NAMES}" y="{}" width="{width:.1}" height="{}" rx="2"/>"#,
            at % COLOURS,
            top + 4.0,
            ROW - 8.0
        );
        let _ =
            write!(svg, r#"<text class="value" x="{:.1}" y="{text}">{}</text>"#, NAMES + width + 6.0, write(*value));
    }
    format!(
        r#"<figure class="small"><figcaption><b>{}</b> {}</figcaption><svg viewBox="0 0 {BAR_WIDTH} {height}" role="img" aria-label="{}">{svg}</svg></figure>"#,
        escaped(head),
        escaped(about),
        escaped(head)
    )
}

pub fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_numbers_within_the_axis() {
        let axis = |from, to, log| Axis { label: String::new(), from, to, log, write: |value| value.to_string() };
        assert_eq!(axis(0.0, 100.0, false).ticks(), [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_eq!(axis(80.0, 100.0, false).ticks(), [80.0, 85.0, 90.0, 95.0, 100.0]);
        assert_eq!(axis(1.0, 2_000.0, true).ticks(), [1.0, 10.0, 100.0, 1_000.0]);
        assert_eq!((rounded_up(93.0), rounded_up(1_234.0)), (100.0, 1_500.0));
    }

    #[test]
    fn plot_labels_are_html_escaped() {
        let plot = bars("a", "b", &[("<script>".to_owned(), 1.0)], |value| value.to_string());
        assert!(plot.contains("&lt;script&gt;") && !plot.contains("<script>"));
    }

    #[test]
    fn an_axis_covers_extreme_values_with_a_bounded_number_of_ticks() {
        for values in [[0.0, 0.0], [5.0, 5.0], [-3.0, 0.1], [1e-30, 2e-30], [1e-100, 1e100], [1e18, 1e18 + 128.0]] {
            let axis = Axis::around("", values.into_iter());
            assert!((2..=MAX_LOG_TICKS + 1).contains(&axis.ticks().len()), "{values:?}: {:?}", axis.ticks());
            assert!(values.iter().all(|value| (0.01..0.99).contains(&axis.part(*value))), "{values:?}");
        }
    }

    #[test]
    fn tick_labels_use_the_compact_number_format() {
        assert_eq!([0.1 + 0.2, 1e-7, 2e9, 1_500.0].map(compact), ["0.3", "1e-7", "2e9", "1500"]);
    }
}
