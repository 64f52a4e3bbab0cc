//! Completes reads of idempotency records from the member's record files, and from the record
//! store. The replies to writes need nothing here, because the member completes them itself.

use tenure_machine::{
    FinishedRecord, NameHash, NamespaceId, Query, QueryContext, QueryReply, RecordList, RecordRef,
    RuleError, RuleErrorCode, StoreQuery, file_of_page, finish_sales_page,
};
use tenure_runtime::driver::handle::with_query_context;
use tenure_runtime::record_store::TRIES_MAX;
use tenure_runtime::{Consistency, Context};
use tenure_wire::tenure::v1;

use crate::errors::{self, CallKind};
use crate::sessions::query;
use crate::{ApiError, to_error};

/// How many files are read for one page of a list. The page may then be empty, and have a `next`.
const FILES_PER_PAGE: usize = 16;

enum ReadError {
    Rule(RuleError),
    Member(ApiError),
}

impl From<RuleError> for ReadError {
    fn from(error: RuleError) -> Self {
        Self::Rule(error)
    }
}

/// Completes `found`, which is what the state alone has said about the request.
pub(crate) async fn complete(
    context: &Context,
    namespace: NamespaceId,
    request: &Query,
    found: Result<QueryReply, RuleError>,
) -> Result<QueryReply, ApiError> {
    let reader = Reader { context, namespace, request };
    let needs_store = |error: &RuleError| error.code == RuleErrorCode::StoreUnavailable;
    let mut result = async { reader.add_archived(found?).await }.await;
    for _ in 0..TRIES_MAX {
        if matches!(&result, Err(ReadError::Rule(error)) if needs_store(error)) {
            result = Box::pin(reader.repeat_with_store()).await;
        }
    }
    result.map_err(|error| match error {
        ReadError::Rule(error) if needs_store(&error) => {
            refusal(context.store.problem().unwrap_or(error))
        }
        ReadError::Rule(error) => refusal(error),
        ReadError::Member(error) => error,
    })
}

fn refusal(error: RuleError) -> ApiError {
    Box::new(v1::Error { outcome: v1::Outcome::None.into(), ..*to_error(error) })
}

struct Reader<'a> {
    context: &'a Context,
    namespace: NamespaceId,
    request: &'a Query,
}

impl Reader<'_> {
    /// Calls `read` with the state, and with the store's response to `wanted`.
    async fn read<T: Send + 'static>(
        &self,
        wanted: Option<StoreQuery>,
        read: impl FnOnce(&QueryContext<'_>) -> Result<T, RuleError> + Send + 'static,
    ) -> Result<T, ReadError> {
        let stored = match &wanted {
            Some(wanted) => Some(
                self.context
                    .store
                    .query(wanted)
                    .await
                    .map_err(|error| ReadError::Member(refusal(error)))?,
            ),
            None => None,
        };

        // Only a state that is at least as new as the marks can recognise them.
        let consistency = Consistency::stale_if(stored.is_none());
        let namespace = self.namespace;
        let found = query(self.context, consistency, move |view| {
            with_query_context(view, namespace, |state| {
                read(&QueryContext { stored: stored.as_ref(), ..*state })
            })
        });
        Ok(found.await.map_err(ReadError::Member)??)
    }

    async fn read_file(
        &self,
        file: u64,
        only: Option<NameHash>,
    ) -> Result<Vec<FinishedRecord>, ReadError> {
        // A stale list skips the records that cannot be read now. A `get` would report them as
        // lost.
        let consistency = Consistency::stale_if(self.request.is_stale() && only.is_none());
        let records = self.context.read_records(file, only, consistency).await;
        records.map_err(|failure| {
            ReadError::Member(Box::new(errors::from_request_error(&failure, CallKind::Read)))
        })
    }

    async fn repeat_with_store(&self) -> Result<QueryReply, ReadError> {
        let request = self.request.clone();
        let (wanted, request) =
            self.read(None, move |state| Ok((state.store_query(&request), request))).await?;
        self.add_archived(self.read(wanted, move |state| request.run(state)).await?).await
    }

    /// Completes a reply with the idempotency records that have moved from memory to record files.
    async fn add_archived(&self, mut reply: QueryReply) -> Result<QueryReply, ReadError> {
        match (self.request, &mut reply) {
            (
                _,
                QueryReply::IdempotencyGet(v1::IdempotencyGetReply {
                    record: Some(record), ..
                }),
            ) => {
                *record = Box::pin(self.resolve(std::mem::take(record))).await?;
            }
            (Query::IdempotencyList(request), QueryReply::IdempotencyList(page)) => {
                Box::pin(self.fill_page(request, page)).await?;
            }
            (Query::PoolSales(request), QueryReply::PoolSales(page)) => {
                Box::pin(self.fill_page(request, page)).await?;
                finish_sales_page(page);
            }
            (Query::Search(request), QueryReply::Search(page)) => {
                let request = request.clone();
                let mut found = std::mem::take(page);

                // Load the candidates that only refer to a file, so that the search can check them.
                let mut records = Vec::new();
                for candidate in &found.records {
                    if let Some(reference) = RecordRef::of(candidate.result.as_ref()) {
                        records.extend(self.read_file(reference.file, Some(reference.name)).await?);
                    }
                }

                *page = self
                    .read(None, move |state| {
                        state.finish_search(&request, &mut found, &records).map(|()| found)
                    })
                    .await?;
            }
            _ => {}
        }

        Ok(reply)
    }

    async fn resolve(
        &self,
        mut stub: v1::IdempotencyRecord,
    ) -> Result<v1::IdempotencyRecord, ReadError> {
        let Some(at) = RecordRef::of(stub.result.as_ref()) else { return Ok(stub) };
        let records = self.read_file(at.file, Some(at.name)).await?;
        let is_stored = records.is_empty()
            && self.read(None, move |state| Ok(state.machine.is_in_store(at.file))).await?;
        self.read(is_stored.then(|| StoreQuery::Records(vec![at.name])), move |state| {
            let records = state
                .stored
                .map_or(Ok(records), |rows| state.machine.records_in(rows, &[at.name]))?;
            at.resolve(&mut stub, &records, state.machine);
            Ok(stub)
        })
        .await
    }

    /// Fills a page from one file after another, with a limit on the disk reads.
    async fn fill_page<L: RecordList>(
        &self,
        list: &L,
        page: &mut L::Reply,
    ) -> Result<(), ReadError> {
        for _ in 0..FILES_PER_PAGE {
            let Some(file) = file_of_page(list, page) else { break };
            *page = self.extend_page(list.clone(), std::mem::take(page), file).await?;
        }
        Ok(())
    }

    async fn extend_page<L: RecordList>(
        &self,
        list: L,
        page: L::Reply,
        file: u64,
    ) -> Result<L::Reply, ReadError> {
        let (wanted, list, page) = self
            .read(None, move |state| Ok((state.store_query_of_page(&list, &page), list, page)))
            .await?;
        if let Some(wanted) = wanted {
            return self
                .read(Some(wanted.clone()), move |state| state.list_stored(&list, page, &wanted))
                .await;
        }
        let records = self.read_file(file, None).await?;
        self.read(None, move |state| Ok(state.list_archived(&list, page, &records))).await
    }
}
