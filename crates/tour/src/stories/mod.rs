//! The tutorial stories, one per file, in reading order.

/// Declares a file's story: its chapter in `docs/tour`, and the function that runs each act
/// (scenario), with the arguments that follow the [`Stage`](crate::Stage).
macro_rules! story {
    ($name:literal, $($play:ident($($argument:expr),*)),+) => {
        pub(super) static STORY: crate::Story = crate::Story::new(|| {
            let text =
                include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/tour/", $name, ".md"));
            let plays: &[fn(crate::Stage) -> crate::ActFuture] =
                &[$(|stage| Box::pin($play(stage, $($argument),*))),+];
            crate::Chapter::read($name, text, plays)
        });
    };
}

mod check_at_the_worker;
mod check_first;
mod dead_holder;
mod dead_leader;
mod deadlock;
mod how_long_to_remember;
mod how_many_members;
mod last_seat;
mod live_settings;
mod lost_reply;
mod lost_update;
mod partition;
mod paused_worker;
mod plain_database;
mod restored_backup;
mod sick_instance;
mod three_deliveries;
mod two_lost_messages;
mod welcome_mail;
mod who_makes_the_key;
mod wiki_page;

use crate::Story;

/// The stories, grouped by the five subjects of the README.
pub static GROUPS: &[(&str, &[&Story])] = &[
    (
        "Idempotency keys",
        &[
            &lost_reply::STORY,
            &who_makes_the_key::STORY,
            &check_first::STORY,
            &how_long_to_remember::STORY,
        ],
    ),
    (
        "Leases and fencing tokens",
        &[
            &dead_holder::STORY,
            &paused_worker::STORY,
            &check_at_the_worker::STORY,
            &restored_backup::STORY,
            &plain_database::STORY,
        ],
    ),
    (
        "Exactly-once effects",
        &[&three_deliveries::STORY, &two_lost_messages::STORY, &welcome_mail::STORY],
    ),
    (
        "Optimistic and pessimistic locking",
        &[&wiki_page::STORY, &lost_update::STORY, &last_seat::STORY, &deadlock::STORY],
    ),
    (
        "Coordination",
        &[
            &dead_leader::STORY,
            &partition::STORY,
            &live_settings::STORY,
            &sick_instance::STORY,
            &how_many_members::STORY,
        ],
    ),
];
