//! Reads the standard environment variables of OpenTelemetry as keys of `[tracing]`.
//!
//! Many programs share these variables. So waljet ignores one that it cannot use, logs a warning, and still publishes
//! events. (OpenTelemetry specification, "Environment Variable Specification" and "OpenTelemetry Protocol Exporter".)

use std::ffi::OsString;

use percent_encoding::percent_decode_str;

use super::key::Key;
use super::origin::{GivenValue, ValueOrigin};
use super::otlp::PATH;
use super::value::{ConfigValue, RawValue};

/// The key that enables tracing.
pub(super) const ENDPOINT: &str = "tracing.endpoint";

/// Variables with the collector's URL. The first is used unchanged. The second is a base URL, which gets the path for
/// traces.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Converts a variable's value into the form that its key has in the file.
type Read = fn(&str) -> Option<RawValue>;

/// Each key with the variables that set it. The first variable that is set wins.
const KEYS: [(&str, &[&str], Read); 5] = [
    ("tracing.headers", &["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"], |text| {
        Some(RawValue::Text(text.to_owned()))
    }),
    ("tracing.timeout", &["OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "OTEL_EXPORTER_OTLP_TIMEOUT"], |millis| {
        Some(RawValue::Text(format!("{millis}ms")))
    }),
    ("tracing.ca", &["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"], |path| {
        Some(RawValue::Text(path.to_owned()))
    }),
    ("tracing.service_name", &["OTEL_SERVICE_NAME"], |text| Some(RawValue::Text(text.to_owned()))),
    ("tracing.resource_attributes", &["OTEL_RESOURCE_ATTRIBUTES"], |text| {
        let decoded = |item: &str| Some(percent_decode_str(item.trim()).decode_utf8().ok()?.into_owned());
        text.split(',').map(decoded).collect::<Option<_>>().map(RawValue::List)
    }),
];

/// A variable that waljet cannot use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ignored {
    /// The key that the variable would set.
    pub(super) path: &'static str,
    /// The warning, which names the variable and the reason.
    pub(super) why: String,
}

/// Returns the values that the OpenTelemetry variables set, and the variables that cannot be used.
pub(super) fn read(variables: &[(OsString, OsString)]) -> (Vec<GivenValue>, Vec<Ignored>) {
    let all = Variables(variables);
    let (mut given, mut ignored) = (Vec::new(), Vec::new());
    let mut add_value = |path: &'static str, name: &'static str, raw: Option<RawValue>| {
        let fits = |raw: &RawValue| Key::find(path).is_some_and(|key| ConfigValue::parse(key.kind, raw).is_some());
        match raw.filter(fits) {
            Some(raw) => given.push(GivenValue { path: path.to_owned(), raw, origin: ValueOrigin::Common(name) }),
            None => {
                ignored.push(Ignored { path, why: format!("{name} is ignored: its value is not valid for {path}") });
            }
        }
    };
    // The endpoint's variable, if it cannot be used because it is for gRPC.
    let mut grpc_endpoint = None;
    if let Some(name) = all.off() {
        add_value(ENDPOINT, name, Some(RawValue::Text("off".to_owned())));
    } else if let Some((name, url)) = all.first(&ENDPOINTS) {
        if all.wants_grpc() {
            grpc_endpoint = Some(name);
        } else {
            let path = if name == ENDPOINTS[0] { "" } else { PATH };
            add_value(ENDPOINT, name, Some(RawValue::Text(format!("{}{path}", url.trim_end_matches('/')))));
        }
    }
    for (path, names, read) in KEYS {
        if let Some((name, text)) = all.first(names) {
            add_value(path, name, read(text));
        }
    }
    if let Some((name, ratio)) = all.sampler() {
        add_value("tracing.sample_ratio", name, ratio.map(|ratio| RawValue::Untyped(ratio.to_owned())));
    }
    if let Some(name) = grpc_endpoint {
        let why = format!(
            "{name} is ignored: OTEL_EXPORTER_OTLP_PROTOCOL says that it is for gRPC, but traces are sent over \
             HTTP; set tracing.endpoint"
        );
        ignored.push(Ignored { path: ENDPOINT, why });
    }
    (given, ignored)
}

/// The environment.
struct Variables<'a>(&'a [(OsString, OsString)]);

impl<'a> Variables<'a> {
    /// Returns a variable that is set; the empty text counts as none.
    fn get(&self, name: &str) -> Option<&'a str> {
        let (_, value) = self.0.iter().find(|(known, _)| known == name)?;
        value.to_str().map(str::trim).filter(|value| !value.is_empty())
    }

    /// Returns the first of the named variables that is set.
    fn first(&self, names: &[&'static str]) -> Option<(&'static str, &'a str)> {
        names.iter().find_map(|name| Some((*name, self.get(name)?)))
    }

    /// Returns the variable that disables traces, or their export to a collector.
    fn off(&self) -> Option<&'static str> {
        let name_if =
            |name: &'static str, off: fn(&str) -> bool| self.get(name).filter(|value| off(value)).map(|_| name);
        name_if("OTEL_SDK_DISABLED", |value| value.eq_ignore_ascii_case("true"))
            .or_else(|| name_if("OTEL_TRACES_EXPORTER", |value| !value.split(',').any(|name| name.trim() == "otlp")))
            .or_else(|| name_if("OTEL_TRACES_SAMPLER", |value| value == "always_off"))
    }

    /// Returns whether the variables specify gRPC as the protocol.
    fn wants_grpc(&self) -> bool {
        let protocol = self.first(&["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"]);
        protocol.is_some_and(|(_, protocol)| protocol == "grpc")
    }

    /// Returns the sampler's variable, if it is set, and its sample ratio for events without a trace context. The ratio
    /// is `None` for a sampler that ignores the parent's decision, which waljet does not support.
    fn sampler(&self) -> Option<(&'static str, Option<&'a str>)> {
        let name = "OTEL_TRACES_SAMPLER";
        let ratio = match self.get(name)? {
            "parentbased_always_on" => Some("1"),
            "parentbased_always_off" | "always_off" => Some("0"),
            "parentbased_traceidratio" => Some(self.get("OTEL_TRACES_SAMPLER_ARG").unwrap_or("1")),
            _ => None,
        };
        Some((name, ratio))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;
    use crate::otlp::endpoint;

    /// Returns what the variables set, and what is ignored.
    fn taken(variables: &[(&str, &str)]) -> (Vec<String>, Vec<&'static str>) {
        let variables: Vec<_> = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let (given, ignored) = read(&variables);
        let shown = |given: &GivenValue| {
            let value = ConfigValue::parse(Key::find(&given.path).unwrap().kind, &given.raw).unwrap();
            format!("{} = {value}", given.path.strip_prefix("tracing.").unwrap())
        };
        (given.iter().map(shown).collect(), ignored.iter().map(|ignored| ignored.path).collect())
    }

    #[test]
    fn the_common_variables_set_the_keys_and_the_one_for_traces_goes_first() {
        let (given, ignored) = taken(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318/otlp/"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "api-key=a%20b,x=y"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "2500"),
            ("OTEL_SERVICE_NAME", "relay"),
            ("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment.name=prod,team=a%2Cb"),
            ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
            ("OTEL_TRACES_SAMPLER_ARG", "0.25"),
        ]);
        assert_eq!(
            given,
            [
                "endpoint = \"http://collector:4318/otlp/v1/traces\"",
                "headers = \"<hidden>\"",
                "timeout = \"2s500ms\"",
                "service_name = \"relay\"",
                "resource_attributes = [\"deployment.environment.name=prod\", \"team=a,b\"]",
                "sample_ratio = 0.25",
            ]
        );
        assert!(ignored.is_empty());
        let both =
            [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:1"), ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://b:2/x")];
        assert_eq!(taken(&both).0, ["endpoint = \"http://b:2/x\""]);
    }

    #[test]
    fn traces_are_off_where_a_variable_says_so() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:1");
        for off in
            [("OTEL_SDK_DISABLED", "TRUE"), ("OTEL_TRACES_EXPORTER", "none"), ("OTEL_TRACES_SAMPLER", "always_off")]
        {
            assert_eq!(taken(&[endpoint, off]).0[0], "endpoint = \"off\"", "{off:?}");
        }
        assert_eq!(
            taken(&[endpoint, ("OTEL_TRACES_EXPORTER", "console,otlp")]).0[0],
            "endpoint = \"http://a:1/v1/traces\""
        );
    }

    #[test]
    fn a_variable_that_cannot_be_used_is_ignored_with_a_warning() {
        let unusable = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "key"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "soon"),
            ("OTEL_TRACES_SAMPLER", "always_on"),
        ];
        let paths = [ENDPOINT, "tracing.headers", "tracing.timeout", "tracing.sample_ratio"];
        assert_eq!(taken(&unusable), (Vec::new(), paths.to_vec()));
        let grpc = [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317"), ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")];
        assert_eq!(taken(&grpc), (Vec::new(), vec![ENDPOINT]));
        assert_eq!(
            taken(&[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"), ("OTEL_SERVICE_NAME", "")]),
            (Vec::new(), Vec::new())
        );
    }

    #[test]
    fn an_endpoint_without_a_path_gets_that_of_traces() {
        let shown = |text: &str| endpoint(text).map(|uri| uri.to_string());
        assert_eq!(shown("http://a:4318").as_deref(), Some("http://a:4318/v1/traces"));
        assert_eq!(shown("https://a/").as_deref(), Some("https://a/v1/traces"));
        assert_eq!(shown("https://a/otlp").as_deref(), Some("https://a/otlp"));
        for text in ["off", "a:4318", "ftp://a", "http://", "http://u:p@a", "http://a b"] {
            assert_eq!(shown(text), None, "{text}");
        }
    }

    #[test]
    fn headers_are_read_and_never_printed() {
        let all = waljet_relay::spans::parse_headers("Authorization=Basic%20hunter2==, x-scope=a").unwrap();
        assert_eq!(all.get("authorization").unwrap().to_str().unwrap(), "Basic hunter2==");
        assert!(!format!("{all:?}").contains("hunter2"));
        for text in ["a", "=b", "a b=c", "a=%0Ab"] {
            assert!(waljet_relay::spans::parse_headers(text).is_none(), "{text}");
        }
    }
}
