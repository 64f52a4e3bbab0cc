//! Tests that each tutorial story causes damage without its protective mechanism, and none with it.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use tenure_tour::quiz::QUESTIONS;
use tenure_tour::terminal::{self, Colours};
use tenure_tour::{Progress, Scene, StoryRun, book, svg};

/// Runs all acts (scenarios) of a story; each checks that it caused the expected damage. The
/// chapter in `docs/tour` must match the run, except for numbers; `UPDATE=1` rewrites it.
#[tokio::main]
async fn shows(name: &str) {
    let story = tenure_tour::find(name).unwrap();
    assert!(
        story.acts.iter().any(|act| act.guarded) && story.acts.iter().any(|act| !act.guarded),
        "{name}"
    );
    assert!(story.acts.iter().all(|act| act.heading.contains(' ')), "a heading says too little");
    assert!(story.subtitle.chars().count() <= 60, "{name} has no subtitle of one line");

    let print =
        |scene: &Scene| println!("{}", Colours(false).step(scene, scene.steps.last().unwrap()));
    let run = tenure_tour::run_story(story, Arc::new(print), |progress| {
        if let Progress::Ended(played) = progress {
            println!("{:>14} {:?}", "", played.ending);
            assert!(
                played.scene.steps.len() >= 3,
                "{name}: {}: too little to see",
                played.act.description
            );
        }
    });
    let run = run.await.unwrap_or_else(|error| panic!("{error:#}"));
    fits_a_terminal(&Colours(false).story(&run, "127.0.0.1:65535"));
    run.acts.iter().for_each(|played| has_clear_words(&played.scene));
    assert_eq!(run.skipped, None, "{name} cannot run on this machine");
    is_in_the_book(run);
}

/// Asserts that no line exceeds 80 columns, because a terminal would wrap it in the middle of a
/// word.
fn fits_a_terminal(text: &str) {
    text.lines().for_each(|line| assert!(line.chars().count() <= 80, "too long: {line}"));
}

/// Checks that no arrow crosses a word, and that a refusal that prevents damage is labelled as a
/// protection. `tests/operations/page/test_tour.py` measures the pictures with a real font.
fn has_clear_words(scene: &Scene) {
    let picture = svg::draw(scene, "");
    let numbers = |text: &str| -> Vec<f64> {
        text.split(['"', ' ', 'V', 'L']).flat_map(str::parse::<f64>).collect()
    };
    for text in picture.split("<text ").skip(1) {
        let (attributes, words) = text.split_once("</text>").unwrap().0.split_once('>').unwrap();
        assert!(!words.starts_with("✓ refused"), "{words}");
        let [left, base, ..] = numbers(attributes)[..] else { panic!("{text}") };
        for arrow in picture.split("<path d=\"M").skip(1) {
            let [x, start, end, ..] = numbers(arrow)[..] else { panic!("{arrow}") };
            let is_beside = x + 4.0 < left || x - 4.0 > left + svg::width(words);
            assert!(
                is_beside || start.max(end) < base - 11.0 || start.min(end) > base + 3.0,
                "crossed: {words}"
            );
        }
    }
}

#[test]
fn the_list_and_the_quiz_fit_a_terminal() {
    fits_a_terminal(&terminal::list());
    QUESTIONS.iter().for_each(|question| fits_a_terminal(&terminal::question(10, question)));
}

fn is_in_the_book(run: StoryRun) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/tour");
    let files = book::chapters(&[run]);
    let is_old = |(name, text): &&(String, String)| {
        let known = std::fs::read_to_string(directory.join(name)).unwrap_or_default();
        without_numbers(&known) != without_numbers(text)
    };
    let Some((name, _)) = files.iter().find(is_old) else { return };

    let may_update = std::env::var_os("UPDATE").is_some();
    assert!(may_update, "docs/tour/{name} is old: run this test with UPDATE=1");

    // The tables and the pictures must have the numbers of the same run.
    for (name, text) in files {
        std::fs::write(directory.join(name), text).unwrap();
    }
}

/// Masks the numbers in a text, because times and positions differ between runs.
fn without_numbers(text: &str) -> String {
    let mut words = String::new();
    for char in text.chars() {
        match char {
            '0'..='9' if words.ends_with('0') => {}
            '0'..='9' => words.push('0'),
            // `12.5` is one number.
            '.' if words.ends_with('0') => {}
            char => words.push(char),
        }
    }
    words
}

macro_rules! stories {
    ($($(#[$need:meta])? $test:ident)*) => {
        $(#[test]
        $(#[$need])?
        fn $test() {
            shows(&stringify!($test).replace('_', "-"));
        })*

        #[test]
        fn no_story_is_left_out() {
            let tested = [$(stringify!($test)),*].map(|name| name.replace('_', "-"));
            let missing: Vec<_> = tenure_tour::stories()
                .filter(|story| !tested.iter().any(|name| name == story.name))
                .map(|story| story.name)
                .collect();
            assert!(missing.is_empty(), "{missing:?}");
        }
    };
}

stories! {
    lost_reply
    who_makes_the_key
    check_first
    how_long_to_remember
    dead_holder
    paused_worker
    check_at_the_worker
    restored_backup
    three_deliveries
    two_lost_messages
    welcome_mail
    wiki_page
    lost_update
    last_seat
    deadlock
    dead_leader
    live_settings
    sick_instance
    partition
    how_many_members
    #[ignore = "needs PostgreSQL"]
    plain_database
}
