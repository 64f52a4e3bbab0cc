//! Writes the stories as one HTML page, and as the chapters of `docs/tour/`.
//!
//! Pages need no script, and their text and diagrams are complete even without the style sheet.

use std::fmt::Write as _;

use crate::scene::Scene;
use crate::svg::{draw, escaped, escaped_lines};
use crate::{ActRun, GROUPS, Story, StoryRun};

const STYLE: &str = "body{font:16px/1.55 system-ui,sans-serif;max-width:62rem;margin:2rem \
    auto;padding:0 \
    1rem;color:#1c1f24;background:#f4f5f7}h1{font-size:1.7rem}h2{margin-top:3.5rem}h3{font-size:1rem;color:#4a515c;margin-top:2.2rem}figure{margin:1rem 0;overflow-x:auto}pre{background:#fff;padding:.7rem 1rem;border-radius:8px;overflow-x:auto}.rule{border-left:4px solid #2453b8;padding:.2rem 1rem;font-size:1.1rem}.harm{color:#b3261e}.well{color:#1d6f42}dl{display:grid;grid-template-columns:max-content 1fr;gap:.1rem 1rem}dd{margin:0}";

/// The default server address in the example commands that the reader can try.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:2379";

fn needs_member(command: &str) -> bool {
    let alone = ["guard", "serve", "simulate", "tour", "restore"];
    command
        .strip_prefix("tenure ")
        .is_some_and(|rest| !alone.iter().any(|verb| rest.starts_with(verb)))
}

/// Adds the member's address to an example command. Without it, the reader's environment variables
/// could select another cluster.
pub fn with_endpoint(command: &str, address: &str) -> String {
    match command.strip_prefix("tenure ").filter(|_| needs_member(command)) {
        Some(rest) => format!("tenure --endpoints {address} {rest}"),
        None => command.to_owned(),
    }
}

/// The beginning of a page, up to its heading.
fn head(title: &str) -> String {
    let title = escaped(title);
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{title}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n<h1>{title}</h1>\n"
    )
}

/// Escapes a text, and sets its parts between backquotes as code.
fn with_code(text: &str) -> String {
    let part = |(number, part): (usize, &str)| match number % 2 {
        0 => escaped(part),
        _ => format!("<code>{}</code>", escaped(part)),
    };
    text.split('`').enumerate().map(part).collect()
}

/// One page with all of these stories.
pub fn page(runs: &[StoryRun]) -> String {
    let mut html = head("What goes wrong when programs run at the same time");
    html.push_str(
        "<p>Each story was run for real: first without the mechanism that prevents the \
        failure, then with it.</p>\n",
    );

    // Writing to a `String` cannot fail, so the results of `writeln!` are ignored.
    for (subject, stories) in GROUPS {
        let has_run = |story: &&&Story| runs.iter().any(|run| run.story.name == story.name);
        let item = |story: &&Story| {
            let title = escaped(story.title);
            let subtitle = escaped(story.subtitle);
            format!("<li><a href=\"#{}\">{title}</a><br>{subtitle}</li>\n", story.name)
        };
        let items: String = stories.iter().filter(has_run).map(item).collect();
        if !items.is_empty() {
            let _ = writeln!(html, "<p><strong>{subject}</strong></p>\n<ul>\n{items}</ul>");
        }
    }

    for run in runs {
        let name = run.story.name;
        let title = escaped(run.story.title);
        let subtitle = escaped(run.story.subtitle);
        let intro = with_code(run.story.intro);
        let _ = writeln!(html, "<h2 id=\"{name}\">{title}</h2>\n<p><em>{subtitle}</em></p>");
        let _ = write!(html, "<p>{intro}</p>\n{}", body(run));
    }
    html.push_str("</body>\n</html>\n");
    html
}

/// Renders one story as an HTML fragment, without its title and introduction.
fn body(run: &StoryRun) -> String {
    let story = run.story;
    let mut html = String::new();
    for played in &run.acts {
        html.push_str(&act(played));
    }
    if let Some(reason) = &run.skipped {
        let _ = writeln!(html, "<p>Not played here: {}</p>", escaped(reason));
    }

    let commands: Vec<String> =
        story.commands.iter().map(|command| with_endpoint(command, DEFAULT_ADDRESS)).collect();
    let _ = writeln!(
        html,
        "<p class=\"rule\">{}</p>\n<pre>{}</pre>",
        with_code(story.rule),
        escaped_lines(&commands.join("\n"))
    );
    if !story.code.is_empty() {
        let _ = writeln!(
            html,
            "<p>In {}:</p>\n<pre>{}</pre>",
            story.language,
            escaped_lines(story.code)
        );
    }
    html
}

fn act(played: &ActRun) -> String {
    let act = played.act;
    let ending = &played.ending;
    let class = if ending.damage > 0 { "harm" } else { "well" };
    let mut html = format!(
        "<h3>{}</h3>\n<p>{}</p>\n<figure>{}</figure>\n\
         <p class=\"{class}\"><strong>{}</strong></p>\n",
        escaped(act.heading),
        with_code(act.description),
        draw(&played.scene, act.description),
        escaped(&ending.summary)
    );

    if !ending.numbers.is_empty() {
        let numbers = ending
            .numbers
            .iter()
            .map(|(name, value)| format!("<dt>{}</dt><dd>{}</dd>", escaped(name), escaped(value)));
        let _ = writeln!(html, "<dl>{}</dl>", numbers.collect::<String>());
    }
    html
}

/// Renders a simulated run as an HTML page.
pub fn simulation_page(title: &str, summary: &[String], scene: &Scene) -> String {
    let lines: String =
        summary.iter().map(|line| format!("<li>{}</li>\n", escaped(line))).collect();
    format!(
        "{}<figure>{}</figure>\n<ul>\n{lines}</ul>\n</body>\n</html>\n",
        head(title),
        draw(scene, title)
    )
}

// ---- Chapters ----

/// The files of `docs/tour/`: names and contents.
pub fn chapters(runs: &[StoryRun]) -> Vec<(String, String)> {
    let mut files = vec![("README.md".to_owned(), contents())];
    for StoryRun { story, acts, .. } in runs {
        files.push((format!("{}.md", story.name), story.with_results(acts)));
        for (number, played) in acts.iter().enumerate() {
            files.push((
                format!("{}-{}.svg", story.name, number + 1),
                draw(&played.scene, played.act.description),
            ));
        }
    }
    files
}

fn contents() -> String {
    let mut text = "# What goes wrong, and what prevents it\n\n\
        These chapters are stories of `tenure tour`. Each was run for real: first without the \
        mechanism that\n\
        prevents the failure, then with it. `tenure tour NAME` runs one on your machine.\n\n\
        To test yourself, `tenure tour --quiz` asks ten questions, and answers each with an \
        experiment.\n"
        .to_owned();
    for (title, stories) in GROUPS {
        let _ = write!(text, "\n## {title}\n\n");
        for story in *stories {
            let _ = writeln!(text, "- [{}]({}.md)<br>{}", story.title, story.name, story.subtitle);
        }
    }
    text
}
