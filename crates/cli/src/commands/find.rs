//! `tenure find`: shows what has happened under a key.

use clap::Args;
use serde_json::json;
use tenure_client::{Client, Error};
use tenure_gate::is_second_record;
use tenure_wire::tenure::v1;

use crate::commands::{job, once};
use crate::connection::CommonArgs;
use crate::error::{CommandResult, Failure, exit, optional};
use crate::output::listing::Listing;
use crate::output::{
    OutputFormat, descriptor, document_of, format_duration_ms, output_format, print_fields,
    stop_recording,
};

#[derive(Debug, Args)]
pub(crate) struct FindArgs {
    /// A whole idempotency key, the key that another system has received for it, or the id of a job
    key: String,
}

/// Prints the idempotency records, jobs and reservations that have `key`. Fails if there are none.
pub(crate) async fn run(common: &CommonArgs, FindArgs { key }: FindArgs) -> CommandResult {
    let client = common.client()?;
    stop_recording();

    let mut matches = Matches { listing: Listing::new("", "matches", None), count: 0 };
    let mut request = v1::SearchRequest { key, ..Default::default() };
    loop {
        let page = client.read(request.clone()).await?;

        // A search returns only summaries, so read each record and job in full if it still exists.
        // The gate may write a second record for a request. Skip it, to show each request once.
        for brief in page.records.into_iter().filter(|record| !is_second_record(record)) {
            let record =
                optional(client.idempotent(&brief.scope).get(&brief.key).await)?.unwrap_or(brief);
            matches.show("record", &record.key, &record, once::print_record)?;
        }
        for brief in page.jobs {
            let get = v1::JobGetRequest { id: brief.id.clone(), ..Default::default() };
            let whole =
                if brief.details_expired { None } else { optional(client.read(get).await)? };
            let job = whole.and_then(|reply| reply.job).unwrap_or(brief);
            matches.show("job", &job.id, &job, job::print_job)?;
        }
        for reservation in &page.reservations {
            matches.show("reservation", &reservation.key, reservation, print_reservation)?;
        }

        request.after = page.next;
        if request.after.is_empty() {
            break;
        }
    }

    if matches.count == 0 {
        let reason = format!("no request, job or reservation has the key `{}`", request.key);
        let hint = "give the whole key; it may also have expired, be in another --namespace, or \
            need a permission";
        return Err(Failure::new(exit::NOT_FOUND, reason).hint(hint));
    }
    if output_format() == OutputFormat::Table {
        Ok(Default::default())
    } else {
        matches.listing.finish()
    }
}

struct Matches {
    listing: Listing,
    count: u64,
}

impl Matches {
    fn show<M: prost::Message>(
        &mut self,
        kind: &str,
        name: &str,
        found: &M,
        print: fn(&M),
    ) -> Result<(), Failure> {
        self.count += 1;
        if output_format() == OutputFormat::Table {
            if self.count > 1 {
                out!();
            }
            print(found);
        }

        let field = descriptor::<v1::SearchReply>()?
            .get_field_by_name(&format!("{kind}s"))
            .map(|field| field.kind());
        let message =
            field.as_ref().and_then(|kind| kind.as_message()).expect("a search lists each kind");
        let document = || {
            let object = document_of(message, &[found.encode_to_vec()])?;
            Ok(json!({"matches": [{kind: object}], "count": self.count}))
        };
        self.listing.print_page(&[name], Vec::new(), document)
    }
}

fn print_reservation(reservation: &v1::KeyedReservation) {
    let since = if ["confirmed", "returned"].contains(&&*reservation.state) {
        &reservation.state
    } else {
        "granted"
    };
    print_fields(&[
        ("reservation", reservation.key.clone()),
        ("pool", reservation.pool.clone()),
        ("units", reservation.quantity.to_string()),
        ("state", reservation.state.clone()),
        (since, format_duration_ms(reservation.since_ms) + " ago"),
        (
            if reservation.state == "held" { "expires in" } else { "kept for" },
            format_duration_ms(reservation.remaining_ms),
        ),
        ("effect key", reservation.effect_key.clone()),
    ]);
}

/// The records of all scopes, page by page.
pub(crate) struct RecordPages<'a> {
    client: &'a Client,
    key: Option<&'a str>,
    state: &'a str,
    /// `None` after the last page.
    after: Option<String>,
}

impl<'a> RecordPages<'a> {
    /// Selects the records with this key or effect key, if any, and in this state, unless it is
    /// empty.
    pub(crate) fn new(client: &'a Client, key: Option<&'a str>, state: &'a str) -> Self {
        Self { client, key, state, after: Some(String::new()) }
    }

    /// Reads the next page, by a search for the key or else from the list of all scopes. Returns
    /// `None` after the last page.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<v1::IdempotencyRecord>>, Error> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let (mut records, next) = if let Some(key) = self.key {
            let search = v1::SearchRequest { key: key.to_owned(), after, ..Default::default() };
            let page = self.client.read(search).await?;
            (page.records, page.next)
        } else {
            let list = v1::IdempotencyListRequest {
                all_scopes: true,
                state: self.state.to_owned(),
                limit: Some(1_000),
                after,
                ..Default::default()
            };
            let page = self.client.read(list).await?;
            (page.records, page.next)
        };

        // A search does not filter by state.
        records.retain(|record| self.state.is_empty() || record.state == self.state);
        self.after = Some(next).filter(|next| !next.is_empty());
        Ok(Some(records))
    }
}
