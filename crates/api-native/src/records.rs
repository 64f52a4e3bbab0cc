//! Completes reads of idempotency records from the member's record files. The replies to writes
//! need nothing here, because the member completes them itself.

use tenure_machine::{NamespaceId, Query, QueryReply, RecordRef, file_of_page};
use tenure_runtime::driver::handle::{View, with_query_context};
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::errors::{self, CallKind};
use crate::sessions::query;
use crate::{ApiError, to_error};

/// How many files are read for one page of a list. The page may then be empty, and have a `next`.
const FILES_PER_PAGE: usize = 16;

pub(crate) async fn add_archived(
    context: &Context,
    namespace: NamespaceId,
    request: Query,
    reply: &mut QueryReply,
) -> Result<(), ApiError> {
    // A stale list skips the records that cannot be read now. A `get` would report them as lost.
    let consistency = Consistency::stale_if(request.is_stale() && matches!(request, Query::IdempotencyList(_)));
    let read = async |file, only| {
        let records = context.read_records(file, only, consistency).await;
        records.map_err(|failure| Box::new(errors::from_request_error(&failure, CallKind::Read)))
    };
    match (request, reply) {
        (_, QueryReply::IdempotencyGet(v1::IdempotencyGetReply { record: Some(record), .. })) => {
            if let Some(reference) = RecordRef::of(record.result.as_ref()) {
                let records = read(reference.file, Some(reference.name)).await?;
                let mut stub = std::mem::take(record);
                *record = query(context, Consistency::Stale, move |view| {
                    reference.resolve(&mut stub, &records, view.machine);
                    stub
                })
                .await?;
            }
        }
        (Query::IdempotencyList(request), QueryReply::IdempotencyList(page)) => {
            for _ in 0..FILES_PER_PAGE {
                let Some(file) = file_of_page(&request, page) else { break };
                let (records, request, partial) = (read(file, None).await?, request.clone(), std::mem::take(page));
                let extend = move |view: &View<'_>| {
                    with_query_context(view, namespace, |state| state.list_archived(&request, partial, &records))
                };
                *page = query(context, Consistency::Stale, extend).await?;
            }
        }
        (Query::Search(request), QueryReply::Search(page)) => {
            let (mut found, mut records) = (std::mem::take(page), Vec::new());
            for candidate in &found.records {
                if let Some(reference) = RecordRef::of(candidate.result.as_ref()) {
                    records.extend(read(reference.file, Some(reference.name)).await?);
                }
            }
            *page = query(context, Consistency::Stale, move |view| {
                with_query_context(view, namespace, |state| state.finish_search(&request, &mut found, &records))
                    .map(|()| found)
            })
            .await?
            .map_err(to_error)?;
        }
        _ => {}
    }
    Ok(())
}
