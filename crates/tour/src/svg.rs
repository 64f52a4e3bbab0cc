//! Draws a scene: a lane for each actor, time to the right, and bars for states.
//!
//! The picture needs no script and no style sheet. Colours and sizes are attributes, so it looks
//! the same in a file, in a mail and under any content policy. Each colour also has a sign. All
//! texts are escaped. The classes let the page of the tour change the colours, and animate a step.
//!
//! The position of a step only depends on earlier steps, so nothing moves while a picture grows.

use std::fmt::Write as _;

use crate::scene::{Kind, Scene, Step, Tone};

/// The width of the column with the lane names.
const NAMES: f64 = 118.0;
const LANE: f64 = 58.0;
const BAR: f64 = 24.0;
const TOP: f64 = 14.0;
/// The padding between a label and its marker, or the start of its bar.
const INSET: f64 = 8.0;
const GAP: f64 = 26.0;
/// The width of the lanes if there is a time axis.
const TIMED: f64 = 840.0;

/// The fill colour and text colour of a bar.
fn colours(tone: Tone) -> (&'static str, &'static str) {
    match tone {
        Tone::Plain => ("#e4e7eb", "#1c1f24"),
        Tone::Held => ("#2453b8", "#ffffff"),
        Tone::Waiting => ("#fbe3b3", "#5c3c00"),
        Tone::Done => ("#1d6f42", "#ffffff"),
        Tone::Over => ("#c6ccd4", "#1c1f24"),
        Tone::Wrong => ("#b3261e", "#ffffff"),
    }
}

/// The colour for text drawn directly on the diagram's background.
fn ink(tone: Tone) -> &'static str {
    match tone {
        Tone::Plain | Tone::Over => "#4a515c",
        Tone::Waiting => "#8a5a00",
        tone => colours(tone).0,
    }
}

pub fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            // XML cannot represent control characters.
            char if char.is_control() => out.push(' '),
            char => out.push(char),
        }
    }
    out
}

/// Like [`escaped`], but keeps line breaks.
pub fn escaped_lines(text: &str) -> String {
    text.split('\n').map(escaped).collect::<Vec<_>>().join("\n")
}

/// The width of a text in DejaVu Sans, which is wider than the fonts of other systems.
pub fn width(text: &str) -> f64 {
    let letter = |char| match char {
        ' ' | 'i' | 'j' | 'l' | '.' | ',' | ':' | '\'' => 3.8,
        'f' | 'r' | 't' | '-' => 4.8,
        'm' | 'w' | 'M' | 'W' | '\u{2026}'.. => 11.0,
        'A'..='Z' => 8.6,
        _ => 7.5,
    };
    text.chars().map(letter).sum()
}

/// The label of a step's marker, prefixed with the symbol that stands for its colour.
fn marked(step: &Step) -> String {
    if step.tone == Tone::Plain {
        step.text.clone()
    } else {
        format!("{} {}", step.tone.sign(), step.text)
    }
}

/// The lane that the arrow of a step points to, if it has an arrow.
fn target(step: &Step) -> Option<usize> {
    match step.kind {
        Kind::Mark { to } => to.filter(|to| *to != step.lane),
        _ => None,
    }
}

/// The horizontal position of each step. Without a time axis, each step is placed right of the
/// previous step and of any labels that it would overlap. A call's effect is placed at the tip of
/// the call's arrow.
fn positions(scene: &Scene) -> Vec<f64> {
    if scene.by_time {
        let last = scene.steps.last().map_or(1, |step| step.at_us.max(1));
        return scene
            .steps
            .iter()
            .map(|step| NAMES + TIMED * step.at_us as f64 / last as f64)
            .collect();
    }

    // The x coordinate at which the labels of each row end. Each lane has two rows: bars, then
    // markers.
    let mut free = vec![NAMES + INSET; 2 * scene.lanes.len()];
    let mut at = NAMES - GAP;
    // The lane that the previous step's arrow points at.
    let mut callee = None;

    let position = |step: &Step| {
        let bars = 2 * step.lane;
        let marks = 2 * step.lane + 1;
        let in_the_way = match (step.kind, target(step)) {
            // An arrow crosses all rows between its two ends.
            (_, Some(to)) => marks.min(2 * to + 1)..=marks.max(2 * to + 1),
            (Kind::State, _) => bars..=bars,
            // The previous bar ends here, so its text must fit before this position.
            (Kind::Idle, _) => bars..=marks,
            (Kind::Mark { .. }, _) => marks..=marks,
        };

        let is_effect_of_call = callee == Some(step.lane) && step.kind == (Kind::Mark { to: None });
        if !is_effect_of_call {
            at = free[in_the_way].iter().copied().fold(at + GAP, f64::max);
        }
        callee = target(step);

        // Reserve the space for this step's label.
        let (row, text) = if step.kind == Kind::State {
            (bars, step.text.clone())
        } else {
            (marks, marked(step))
        };
        free[row] = at + INSET + width(&text) + 12.0;
        at
    };
    scene.steps.iter().map(position).collect()
}

/// Renders a scene as an SVG diagram. `title` is for screen readers.
pub fn draw(scene: &Scene, title: &str) -> String {
    // Make the picture wide enough for the label that ends furthest right.
    let positions = positions(scene);
    let ends = scene
        .steps
        .iter()
        .zip(&positions)
        .map(|(step, at)| at + if scene.by_time { 0.0 } else { width(&marked(step)) });
    let right = ends.fold(NAMES + 100.0, f64::max) + INSET + 20.0;
    let bottom = TOP + LANE * scene.lanes.len() as f64;
    let height = bottom + if scene.by_time { 26.0 } else { 4.0 };

    let title = escaped(title);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{right:.0}" height="{height:.0}" viewBox="0 0 {right:.0} {height:.0}" role="img" aria-label="{title}" font-family="system-ui, sans-serif" font-size="12">
<title>{title}</title>
<rect class="paper" width="100%" height="100%" rx="10" fill="#ffffff"/>
"##
    );

    // Writing to a `String` cannot fail, so the results of `write!` are ignored.
    for lane in 0..scene.lanes.len() {
        let y = top_of(lane) + BAR;
        let end = right - 12.0;
        let _ = writeln!(
            svg,
            r##"<line x1="{NAMES}" y1="{y}" x2="{end:.0}" y2="{y}" stroke="#e4e7eb"/>"##
        );
    }
    if scene.by_time {
        axis(&mut svg, scene, bottom);
    }

    state_bars(&mut svg, scene, &positions, right);
    // Draw marks and arrows after the bars, so that an arrow stays visible where it crosses a bar.
    marks_and_arrows(&mut svg, scene, &positions);
    lane_names(&mut svg, scene, bottom);
    svg + "</svg>\n"
}

/// Opens the group of a step's shapes, which the page uses to colour and animate it.
fn open_group(svg: &mut String, step: &Step, number: usize) {
    let _ = write!(svg, r#"<g class="{}" data-step="{number}">"#, step.tone.name());
}

/// Draws a bar for each state. `right` is the width of the picture.
fn state_bars(svg: &mut String, scene: &Scene, positions: &[f64], right: f64) {
    // For each lane, the x coordinate at which the captions below its bars end.
    let mut below = vec![0.0; scene.lanes.len()];
    for (number, step) in scene.steps.iter().enumerate() {
        if step.kind != Kind::State {
            continue;
        }

        // A state lasts until its lane's next step that is not a mark, or else to the edge.
        let mut later_steps = scene.steps.iter().zip(positions).skip(number + 1);
        let successor = later_steps
            .find(|(other, _)| other.lane == step.lane && !matches!(other.kind, Kind::Mark { .. }));
        let from = positions[number];
        let to = successor.map_or(right - 12.0, |(_, at)| *at);
        let text_end = from + width(&step.text);
        let is_inside = !scene.by_time || text_end + 14.0 < to;

        open_group(svg, step, number);
        bar(svg, step, from, to, is_inside);
        // A label that fits neither inside nor below its bar is only shown as a tooltip.
        let fits_below = from > below[step.lane] && text_end < right;
        if !is_inside && fits_below {
            caption(svg, step, from);
            below[step.lane] = text_end + 10.0;
        }
        svg.push_str("</g>\n");
    }
}

/// Draws a point for each step that is not a state, with an arrow if it calls another lane.
fn marks_and_arrows(svg: &mut String, scene: &Scene, positions: &[f64]) {
    for (number, step) in scene.steps.iter().enumerate() {
        if step.kind == Kind::State {
            continue;
        }

        open_group(svg, step, number);
        if let Some(to) = target(step) {
            arrow(svg, step, positions[number], to);
        }
        mark(svg, scene, step, positions[number]);
        svg.push_str("</g>\n");
    }
}

/// Draws the lane names on a background, because they cover the lanes when the page scrolls.
fn lane_names(svg: &mut String, scene: &Scene, bottom: f64) {
    let wide = NAMES - INSET;
    let _ = write!(
        svg,
        r##"<g class="names"><rect class="paper" x="-1" y="10" width="{wide}" height="{}" fill="#ffffff"/>"##,
        bottom - 20.0
    );

    for (lane, name) in scene.lanes.iter().enumerate() {
        let y = top_of(lane) + 16.0;
        let name = escaped(name);
        let _ =
            write!(svg, r##"<text x="14" y="{y}" fill="#1c1f24" font-weight="600">{name}</text>"##);
    }
    svg.push_str("</g>\n");
}

fn top_of(lane: usize) -> f64 {
    TOP + LANE * lane as f64
}

/// Draws the bar of a state. `is_inside` is true if the text fits into the bar.
fn bar(svg: &mut String, step: &Step, from: f64, to: f64, is_inside: bool) {
    let (fill, ink) = colours(step.tone);
    let top = top_of(step.lane);
    let long = (to - from - 2.0).max(2.0);
    let text = escaped(&step.text);
    let border = if step.tone == Tone::Waiting {
        r##" stroke="#8a5a00" stroke-dasharray="4 3""##
    } else {
        ""
    };

    let _ = write!(
        svg,
        r##"<rect x="{from:.1}" y="{top:.0}" width="{long:.1}" height="{BAR}" rx="4" fill="{fill}"{border}><title>{text}</title></rect>"##
    );
    if is_inside {
        let _ = write!(
            svg,
            r##"<text x="{:.1}" y="{:.0}" fill="{ink}">{text}</text>"##,
            from + INSET,
            top + 16.0
        );
    }
}

/// Draws a label below its bar, for bars that are too short to contain it.
fn caption(svg: &mut String, step: &Step, from: f64) {
    let ink = ink(step.tone);
    let text = escaped(&step.text);
    let y = top_of(step.lane) + BAR + 15.0;
    let _ = write!(svg, r##"<text x="{from:.1}" y="{y:.0}" fill="{ink}">{text}</text>"##);
}

/// Draws an arrow from a step's marker to another lane, which has a marker for the effect.
fn arrow(svg: &mut String, step: &Step, at: f64, to: usize) {
    let down = if to > step.lane { 1.0 } else { -1.0 };
    let start = top_of(step.lane) + BAR;
    let end = top_of(to) + BAR - 4.0 * down;
    let left = at - 4.0;
    let right = at + 4.0;
    let back = end - 6.0 * down;

    let path = format!(
        r#"<path d="M{at:.1} {start}V{end}L{left:.1} {back}L{at:.1} {end}L{right:.1} {back}" pathLength="1" fill="none" stroke-linejoin="round""#
    );
    let _ = write!(
        svg,
        r##"{path} class="halo" stroke="#ffffff" stroke-width="4.5"/>{path} stroke="{}" stroke-width="1.5"/>"##,
        ink(step.tone)
    );
}

/// Draws a step as a point in its lane, with its label below.
fn mark(svg: &mut String, scene: &Scene, step: &Step, at: f64) {
    let ink = ink(step.tone);
    let text = escaped(&marked(step));
    let line = top_of(step.lane) + BAR;
    let radius = if scene.by_time { 2.5 } else { 4.0 };

    let _ = write!(
        svg,
        r##"<circle cx="{at:.1}" cy="{line:.0}" r="{radius}" fill="{ink}"><title>{text}</title></circle>"##
    );
    if !scene.by_time && !step.text.is_empty() {
        let _ = write!(
            svg,
            r##"<text x="{:.1}" y="{:.0}" fill="{ink}">{text}</text>"##,
            at + INSET,
            line + 17.0
        );
    }
}

/// Draws the time axis below the lanes, with ticks at round numbers of seconds.
fn axis(svg: &mut String, scene: &Scene, bottom: f64) {
    let last = scene.steps.last().map_or(1, |step| step.at_us.max(1));
    let seconds = last.div_ceil(1_000_000);
    let every = [1, 2, 5, 10, 30, 60, 300, 600, 3_600]
        .into_iter()
        .find(|every| seconds / every <= 12)
        .unwrap_or(86_400);
    for second in (0..=seconds).step_by(every as usize).filter(|second| second * 1_000_000 <= last)
    {
        let x = NAMES + TIMED * (second * 1_000_000) as f64 / last as f64;
        let _ = writeln!(
            svg,
            r##"<line x1="{x:.1}" y1="{TOP}" x2="{x:.1}" y2="{bottom:.0}" stroke="#c6ccd4" stroke-dasharray="1 4"/><text x="{x:.1}" y="{:.0}" fill="#4a515c" text-anchor="middle">{second} s</text>"##,
            bottom + 16.0
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_escaped_and_do_not_overlap() {
        let step = |lane, kind, text: &str| Step {
            at_us: 0,
            lane,
            kind,
            tone: Tone::Held,
            text: text.to_owned(),
        };
        let scene = Scene {
            lanes: vec!["<script>".to_owned(), "storage".to_owned()],
            steps: vec![
                step(0, Kind::State, "a long text of a state"),
                step(1, Kind::Mark { to: Some(0) }, "\"&"),
                step(0, Kind::State, "the next state"),
                step(0, Kind::Idle, "done"),
            ],
            by_time: false,
        };
        let positions = positions(&scene);
        assert!(positions[2] - positions[0] > width("a long text of a state"));
        assert!(positions[1] < positions[2]);
        assert!(positions[3] - positions[2] > width("the next state"));
        let svg = draw(&scene, "<b>");
        assert!(!svg.contains("<script>") && !svg.contains("<b>") && svg.contains("&quot;&amp;"));
    }

    #[test]
    fn the_effect_of_a_call_is_at_the_tip_of_its_arrow() {
        let step = |lane, to| Step {
            at_us: 0,
            lane,
            kind: Kind::Mark { to },
            tone: Tone::Plain,
            text: "x".repeat(20),
        };
        let steps = vec![step(1, None), step(0, Some(1)), step(1, None), step(1, None)];
        let positions = positions(&Scene { lanes: vec![String::new(); 2], steps, by_time: false });
        assert!(
            positions[0] < positions[1]
                && positions[1] == positions[2]
                && positions[2] < positions[3],
            "{positions:?}"
        );
    }

    #[test]
    fn a_text_that_does_not_fit_is_drawn_below_its_bar() {
        let step = |at_us, kind| Step {
            at_us,
            lane: 0,
            kind,
            tone: Tone::Over,
            text: "is frozen".to_owned(),
        };
        let steps = vec![step(0, Kind::State), step(1, Kind::Idle), step(100, Kind::Idle)];
        let scene = Scene { lanes: vec!["n0".to_owned()], steps, by_time: true };
        assert!(draw(&scene, "").contains(">is frozen</text>"));
    }
}
