//! A quiz of ten short questions, each settled by an experiment.
//!
//! The user predicts the result. Then the question's story runs and demonstrates it.

pub struct Question {
    pub question: &'static str,
    /// The two to four choices.
    pub choices: &'static [&'static str],
    /// The index of the correct choice.
    pub correct: usize,
    /// Why that choice is correct.
    pub explanation: &'static str,
    /// The name of the tutorial story that demonstrates the correct answer.
    pub story: &'static str,
}

pub static QUESTIONS: &[Question] = &[
    Question {
        question: "A client gets no response and sends its request again. Which request does harm \
            the second time?",
        choices: &["GET /address", "PUT /address", "DELETE /address", "POST /payments"],
        correct: 3,
        explanation: "GET, PUT and DELETE are idempotent: twice is the same as once. POST adds \
            something each time, so it needs an idempotency key.",
        story: "lost-reply",
    },
    Question {
        question: "Who makes the idempotency key of a payment?",
        choices: &[
            "the server, when the request comes in",
            "the client, a new one for each try",
            "the client, once for each purchase, before the first try",
            "neither: it is the hash of the order",
        ],
        correct: 2,
        explanation: "Only the client knows that two requests mean the same purchase. A key for \
            each request charges every try, and a hash of the order swallows the second purchase \
            of the same thing.",
        story: "who-makes-the-key",
    },
    Question {
        question: "A worker dies while it holds a lock. What does a lease change?",
        choices: &[
            "The lock is free after a while. Without a lease it stays locked forever.",
            "The worker gets its lock back when it starts again.",
            "Nothing: a lock is always free when its holder dies.",
        ],
        correct: 0,
        explanation: "A lock does not end by itself, and a dead holder cannot release it. A lease \
            ends unless its holder renews it.",
        story: "dead-holder",
    },
    Question {
        question: "A worker has a lock, freezes for a minute, wakes up and writes. What does a \
            fencing token prevent?",
        choices: &[
            "that the worker freezes",
            "that its lease ends",
            "that its late write replaces that of the next holder",
        ],
        correct: 2,
        explanation: "Each grant has a higher token than the one before. The storage refuses a \
            write whose token is lower than the highest so far.",
        story: "paused-worker",
    },
    Question {
        question: "A network loses messages and acknowledgements. The sender repeats a message \
            until it is acknowledged. What happens?",
        choices: &[
            "some messages are lost",
            "some messages arrive twice",
            "each message arrives exactly once",
        ],
        correct: 1,
        explanation: "This is delivery at least once. To send each message only once is delivery \
            at most once, and loses some. With an idempotency key at the receiver, a message that \
            arrives twice has its effect once.",
        story: "three-deliveries",
    },
    Question {
        question: "Can a better protocol deliver each message exactly once over a network that \
            loses some?",
        choices: &[
            "yes, with enough acknowledgements",
            "yes, if the sender waits for long enough",
            "no",
        ],
        correct: 2,
        explanation: "A lost message and a lost acknowledgement look the same to the sender. What \
            is possible is that the effect happens once: the receiver recognises what it has seen.",
        story: "two-lost-messages",
    },
    Question {
        question: "Two people rarely edit the same wiki page at the same time. Which way of \
            locking fits?",
        choices: &[
            "optimistic: both edit, and a save over a newer version is refused",
            "pessimistic: the first one locks the page, and the other waits",
        ],
        correct: 0,
        explanation: "Where conflicts are rare, it is cheaper to find one than to let people wait. \
            Where they are the rule, as with the last seat of a concert, a queue is better.",
        story: "wiki-page",
    },
    Question {
        question: "update pages set text = 'new', version = 8 where id = 1 and version = 7. How do \
            you see a conflict?",
        choices: &[
            "the database returns an error",
            "the statement changes zero rows",
            "the statement waits",
        ],
        correct: 1,
        explanation: "Another writer has made version 8 before you, so no row fits. Zero rows are \
            not an error: a program that ignores the number loses the update and does not notice.",
        story: "lost-update",
    },
    Question {
        question: "What is a coordination service for?",
        choices: &[
            "to store all data of an application",
            "to let processes agree on a few small facts: who leads, who lives, which settings \
             apply",
            "to make a database faster",
        ],
        correct: 1,
        explanation: "Its data is small, and all processes see it in the same order. When a leader \
            dies, its key vanishes and the others notice at once.",
        story: "dead-leader",
    },
    Question {
        question: "The network splits three members into two and one. What does the one do with a \
            request for a lock?",
        choices: &[
            "it grants the lock, to stay available",
            "it refuses",
            "it grants the lock and merges later",
        ],
        correct: 1,
        explanation: "The other two may grant the same lock. Two holders are worse than a refusal, \
            so a coordination service chooses consistency: only a majority decides.",
        story: "partition",
    },
];

#[cfg(test)]
mod tests {
    use super::QUESTIONS;

    #[test]
    fn each_question_has_a_valid_correct_choice() {
        assert_eq!(QUESTIONS.len(), 10);
        for question in QUESTIONS {
            assert!((2..=4).contains(&question.choices.len()), "{}", question.question);
            assert!(question.correct < question.choices.len(), "{}", question.question);
            assert!(crate::find(question.story).is_some(), "unknown story `{}`", question.story);
        }
    }
}
