"""A module of tasks that sets up OpenTelemetry, which prints spans only when it is flushed."""

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

provider = TracerProvider()
provider.add_span_processor(
    BatchSpanProcessor(ConsoleSpanExporter(), schedule_delay_millis=3_600_000)
)
trace.set_tracer_provider(provider)
