//! OpenTelemetry spans. Without the feature `opentelemetry`, they do nothing.
//!
//! Jobs follow the [conventions for messaging]. The span of an attempt is a child of the span that
//! enqueued its job, so one trace shows a request and its jobs.
//!
//! [conventions for messaging]:
//! https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/

#[cfg(feature = "opentelemetry")]
pub(crate) use enabled::{Span, propagate};

#[cfg(not(feature = "opentelemetry"))]
pub(crate) use disabled::{Span, propagate};

#[cfg(feature = "opentelemetry")]
mod enabled {
    use std::fmt::Display;

    use opentelemetry::trace::{
        FutureExt as _, Link, SpanBuilder, SpanContext, SpanId, SpanKind, Status,
        TraceContextExt as _, TraceFlags, TraceId,
    };
    use opentelemetry::{Context, KeyValue, Value, global};
    use tenure_wire::tenure::v1;

    /// The length of `tracestate` that W3C asks everyone to pass on. A longer one is dropped, so
    /// that it cannot make an enqueue fail.
    const TRACESTATE_MAX: usize = 512;

    /// A span that ends when it is dropped.
    pub(crate) struct Span(Context);

    impl Span {
        fn start(span: SpanBuilder, parent: &Context) -> Self {
            Self(parent.with_span(span.start_with_context(&global::tracer("tenure"), parent)))
        }

        /// A child of the current span.
        pub(crate) fn internal(name: &'static str, key: &'static str, value: &str) -> Self {
            let span = SpanBuilder::from_name(name)
                .with_attributes([KeyValue::new(key, value.to_owned())]);
            Self::start(span, &Context::current())
        }

        pub(crate) fn step(name: &str, key: &str) -> Self {
            let span = SpanBuilder::from_name(format!("step {name}")).with_attributes([
                KeyValue::new("tenure.step.name", name.to_owned()),
                KeyValue::new("tenure.once.key", key.to_owned()),
            ]);
            Self::start(span, &Context::current())
        }

        pub(crate) fn send(queue: &str) -> Self {
            Self::start(messaging("send", queue).with_kind(SpanKind::Producer), &Context::current())
        }

        pub(crate) fn process(job: &v1::DeliveredJob) -> Self {
            let mut span = messaging("process", &job.queue).with_kind(SpanKind::Consumer);
            let mut parent = Context::new();
            if let Some(producer) = parse(&job.traceparent, &job.tracestate) {
                span = span.with_links(vec![Link::with_context(producer.clone())]);
                parent = parent.with_remote_span_context(producer);
            }
            let span = Self::start(span, &parent);
            span.set("messaging.message.id", job.id.clone());
            span.set("tenure.job.attempt", i64::from(job.attempt));
            if let Some(key) = &job.key {
                span.set("tenure.job.key", key.clone());
            }
            span
        }

        pub(crate) fn set(&self, key: &'static str, value: impl Into<Value>) {
            self.0.span().set_attribute(KeyValue::new(key, value));
        }

        pub(crate) fn fail(&self, kind: &'static str, error: &dyn Display) {
            self.set("error.type", kind);
            self.0.span().set_status(Status::error(error.to_string()));
        }

        /// Gives this span's trace context to a job that has none.
        #[cfg(feature = "json")]
        pub(crate) fn propagate(&self, job: &mut v1::NewJob) {
            let _current = self.0.clone().attach();
            propagate(job);
        }

        /// Makes this span the current one whenever `work` is polled.
        pub(crate) fn around<F: Future>(
            &self,
            work: F,
        ) -> impl Future<Output = F::Output> + use<F> {
            work.with_context(self.0.clone())
        }
    }

    impl Drop for Span {
        fn drop(&mut self) {
            // An abandoned handler keeps the context alive.
            self.0.span().end();
        }
    }

    fn messaging(operation: &'static str, queue: &str) -> SpanBuilder {
        SpanBuilder::from_name(format!("{operation} {queue}")).with_attributes([
            KeyValue::new("messaging.system", "tenure"),
            KeyValue::new("messaging.destination.name", queue.to_owned()),
            KeyValue::new("messaging.operation.name", operation),
            KeyValue::new("messaging.operation.type", operation),
        ])
    }

    /// Gives the current trace context to a job that has none.
    pub(crate) fn propagate(job: &mut v1::NewJob) {
        let current = Context::map_current(|context| context.span().span_context().clone());
        if current.is_valid() && job.traceparent.is_empty() {
            let trace = current.trace_id();
            let span = current.span_id();
            let flags = current.trace_flags();
            job.traceparent = format!("00-{trace}-{span}-{flags:02x}");

            let state = current.trace_state().header();
            job.tracestate = if state.len() <= TRACESTATE_MAX { state } else { String::new() };
        }
    }

    /// Parses a W3C trace context. The propagator for it is part of the SDK, which a library must
    /// not depend on.
    fn parse(traceparent: &str, tracestate: &str) -> Option<SpanContext> {
        let mut fields = traceparent.split('-');
        let mut next = |len| {
            fields
                .next()
                .filter(|field| field.len() == len && field.bytes().all(|b| b.is_ascii_hexdigit()))
        };

        next(2).filter(|version| *version != "ff")?;
        let trace = TraceId::from_hex(next(32)?).ok()?;
        let span = SpanId::from_hex(next(16)?).ok()?;
        let flags = TraceFlags::new(u8::from_str_radix(next(2)?, 16).ok()?);

        let context =
            SpanContext::new(trace, span, flags, true, tracestate.parse().unwrap_or_default());
        context.is_valid().then_some(context)
    }
}

#[cfg(not(feature = "opentelemetry"))]
mod disabled {
    use tenure_wire::tenure::v1;

    pub(crate) struct Span;

    impl Span {
        pub(crate) fn internal(_: &str, _: &str, _: &str) -> Self {
            Self
        }

        pub(crate) fn step(_: &str, _: &str) -> Self {
            Self
        }

        pub(crate) fn send(_: &str) -> Self {
            Self
        }

        pub(crate) fn process(_: &v1::DeliveredJob) -> Self {
            Self
        }

        pub(crate) fn set<T>(&self, _: &str, _: T) {}

        pub(crate) fn fail(&self, _: &str, _: &dyn std::fmt::Display) {}

        #[cfg(feature = "json")]
        pub(crate) fn propagate(&self, _: &mut v1::NewJob) {}

        pub(crate) fn around<F: Future>(&self, work: F) -> F {
            work
        }
    }

    pub(crate) fn propagate(_: &mut v1::NewJob) {}
}
