//! Formats the signatures in rustdoc's JSON in a syntax close to Rust's.
//!
//! The output omits details that can change without affecting callers: the names of arguments, and the
//! modules in which types are defined.

use serde_json::Value;

/// Returns the name and the contents of a serialized enum variant.
pub fn tagged(json: &Value) -> (&str, &Value) {
    let entry = json.as_object().and_then(|object| object.iter().next());
    entry.map_or((text(json), &Value::Null), |(tag, contents)| (tag, contents))
}

pub fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}

pub fn list(json: &Value) -> &[Value] {
    json.as_array().map_or(&[], Vec::as_slice)
}

/// Wraps `middle` in `before` and `after`. Returns an empty string if `middle` is empty.
fn around(before: &str, middle: &str, after: &str) -> String {
    if middle.is_empty() { String::new() } else { format!("{before}{middle}{after}") }
}

pub struct Signatures<'a> {
    krate: &'a Value,
    /// The IDs of all types and traits that have been formatted so far.
    pub named: Vec<&'a Value>,
}

impl<'a> Signatures<'a> {
    pub fn new(krate: &'a Value) -> Signatures<'a> {
        Signatures { krate, named: Vec::new() }
    }

    pub fn item(&mut self, kind: &str, item: &'a Value) -> String {
        let parameters = around("<", &self.each(&item["generics"]["params"], ", ", Self::parameter), ">");
        let head = match kind {
            "function" => {
                let flags =
                    ["async", "unsafe"].iter().filter(|flag| item["header"][format!("is_{flag}")] == true);
                let flags: String = flags.map(|flag| format!("{flag} ")).collect();
                format!("{flags}fn{parameters}{}", self.signature(&item["sig"]))
            }
            "impl" => {
                format!("impl{parameters} {} for {}", self.path(&item["trait"]), self.of_type(&item["for"]))
            }
            "struct_field" => self.of_type(item),
            "constant" | "assoc_const" => format!("const {}", self.of_type(&item["type"])),
            "static" => format!("static {}", self.of_type(&item["type"])),
            "type_alias" => format!("type{parameters} = {}", self.of_type(&item["type"])),
            "use" => format!("use {}", text(&item["source"])),
            _ => format!("{kind}{parameters}{}", around(": ", &self.bounds(&item["bounds"]), "")),
        };
        head + &around(
            " where ",
            &self.each(&item["generics"]["where_predicates"], ", ", Self::predicate),
            "",
        )
    }

    pub fn of_type(&mut self, json: &'a Value) -> String {
        let (kind, inner) = tagged(json);
        match kind {
            "resolved_path" => self.path(inner),
            "generic" | "primitive" => text(inner).to_owned(),
            "tuple" => format!("({})", self.each(inner, ", ", Self::of_type)),
            "slice" => format!("[{}]", self.of_type(inner)),
            "array" => format!("[{}; {}]", self.of_type(&inner["type"]), text(&inner["len"])),
            "impl_trait" => format!("impl {}", self.bounds(inner)),
            "function_pointer" => format!("fn{}", self.signature(&inner["sig"])),
            "qualified_path" => format!("{}::{}", self.of_type(&inner["self_type"]), text(&inner["name"])),
            "dyn_trait" => {
                let traits = self.each(&inner["traits"], " + ", |this, one| this.path(&one["trait"]));
                format!("dyn {traits}{}", around(" + ", text(&inner["lifetime"]), ""))
            }
            "borrowed_ref" => {
                let mutable = if inner["is_mutable"] == true { "mut " } else { "" };
                format!(
                    "&{}{mutable}{}",
                    around("", text(&inner["lifetime"]), " "),
                    self.of_type(&inner["type"])
                )
            }
            // Fall back to the raw JSON, which is ugly but changes whenever the type does.
            _ => json.to_string(),
        }
    }

    fn each(
        &mut self,
        all: &'a Value,
        between: &str,
        write: impl Fn(&mut Self, &'a Value) -> String,
    ) -> String {
        let written = list(all).iter().map(|one| write(self, one)).filter(|one| !one.is_empty());
        written.collect::<Vec<_>>().join(between)
    }

    fn signature(&mut self, signature: &'a Value) -> String {
        // A function has pairs of a name and a type, and `Fn(…)` has only types.
        let inputs =
            self.each(&signature["inputs"], ", ", |this, input| this.of_type(input.get(1).unwrap_or(input)));
        match &signature["output"] {
            Value::Null => format!("({inputs})"),
            output => format!("({inputs}) -> {}", self.of_type(output)),
        }
    }

    fn path(&mut self, path: &'a Value) -> String {
        self.named.push(&path["id"]);
        let defined = list(&self.krate["paths"][path["id"].to_string()]["path"]);
        let name = match defined.iter().map(text).collect::<Vec<_>>()[..] {
            // Some protobuf messages have the same names as other types, so qualify them.
            ["eggs_proto", "pb", .., name] => format!("pb::{name}"),
            ["std" | "core", module, .., name @ ("Error" | "Result")] => format!("{module}::{name}"),
            [.., name] => name.to_owned(),
            [] => text(&path["path"]).to_owned(),
        };
        name + &match tagged(&path["args"]) {
            ("parenthesized", signature) => self.signature(signature),
            (_, angled) => {
                let arguments = self.each(&angled["args"], ", ", Self::argument);
                let constraints = self.each(&angled["constraints"], ", ", Self::constraint);
                let between = if arguments.is_empty() || constraints.is_empty() { "" } else { ", " };
                around("<", &format!("{arguments}{between}{constraints}"), ">")
            }
        }
    }

    fn argument(&mut self, argument: &'a Value) -> String {
        match tagged(argument) {
            ("type", inner) => self.of_type(inner),
            ("lifetime", name) => text(name).to_owned(),
            (_, constant) => text(&constant["expr"]).to_owned(),
        }
    }

    fn constraint(&mut self, constraint: &'a Value) -> String {
        match tagged(&constraint["binding"]) {
            ("equality", term) => format!("{} = {}", text(&constraint["name"]), self.argument(term)),
            (_, bounds) => format!("{}: {}", text(&constraint["name"]), self.bounds(bounds)),
        }
    }

    fn bounds(&mut self, bounds: &'a Value) -> String {
        self.each(bounds, " + ", |this, bound| match tagged(bound) {
            ("trait_bound", bound) if bound["modifier"] == "maybe" => {
                format!("?{}", this.path(&bound["trait"]))
            }
            ("trait_bound", bound) => this.path(&bound["trait"]),
            ("outlives", lifetime) => text(lifetime).to_owned(),
            (_, used) => format!("use<{}>", this.each(used, ", ", |_, one| text(tagged(one).1).to_owned())),
        })
    }

    fn parameter(&mut self, parameter: &'a Value) -> String {
        let (_, inner) = tagged(&parameter["kind"]);
        // A synthetic parameter stands for an `impl Trait` argument.
        if inner["is_synthetic"] == true {
            return String::new();
        }
        let default = inner.get("default").filter(|default| default.is_object());
        let default = default.map(|default| format!(" = {}", self.of_type(default))).unwrap_or_default();
        format!("{}{}{default}", text(&parameter["name"]), around(": ", &self.bounds(&inner["bounds"]), ""))
    }

    fn predicate(&mut self, predicate: &'a Value) -> String {
        match tagged(predicate) {
            ("bound_predicate", inner) => {
                format!("{}: {}", self.of_type(&inner["type"]), self.bounds(&inner["bounds"]))
            }
            _ => predicate.to_string(),
        }
    }
}
