//! Checks `gateways/dashboard/openapi.yaml` against the server's routes, required roles and responses.

use std::collections::BTreeSet;

use eggs_proto::InodeId;
use eggs_tests::{Up, bytes, checkout, files_below, scratch};
use serde_json::{Value, json};

use super::access::user;
use super::browser::Browser;
use super::files::text;

const METHODS: [&str; 5] = ["GET", "POST", "PUT", "DELETE", "PATCH"];
const ROLES: [&str; 4] = ["none", "reader", "writer", "admin"];

struct Description(Value);

impl Description {
    fn of(browser: &Browser) -> Description {
        Description(serde_norway::from_slice(&browser.get("/openapi.yaml").body).unwrap())
    }

    /// Returns the method, path and description of each operation.
    fn operations(&self) -> impl Iterator<Item = (String, &str, &Value)> {
        self.0["paths"].as_object().unwrap().iter().flat_map(|(path, methods)| {
            let methods = methods.as_object().unwrap().iter();
            methods.map(move |(method, operation)| (method.to_uppercase(), path.as_str(), operation))
        })
    }

    fn follow<'a>(&'a self, schema: &'a Value) -> &'a Value {
        schema["$ref"].as_str().map_or(schema, |target| self.0.pointer(&target[1..]).expect(target))
    }

    /// Checks a value against the part of JSON Schema that the description uses. Unlike in JSON Schema, a
    /// field that is not described is wrong.
    fn check(&self, schema: &Value, value: &Value, place: &str) -> Result<(), String> {
        let schema = self.follow(schema);
        let wrong = |what: &str| Err(format!("{place}: {what}: {value}"));
        if let Some(choices) = schema["oneOf"].as_array() {
            let errors = choices
                .iter()
                .filter_map(|choice| self.check(choice, value, place).err())
                .collect::<Vec<_>>();
            return if errors.len() + 1 == choices.len() { Ok(()) } else { Err(errors.join("; ")) };
        }
        let is_of = |kind: &Value| match text(kind) {
            "null" => value.is_null(),
            "boolean" => value.is_boolean(),
            "integer" => value.is_i64() || value.is_u64(),
            "number" => value.is_number(),
            "string" => value.is_string(),
            "array" => value.is_array(),
            "object" => value.is_object(),
            other => panic!("{place}: type {other}"),
        };
        if !schema["type"].as_array().map_or_else(|| is_of(&schema["type"]), |kinds| kinds.iter().any(is_of))
        {
            return wrong("another type");
        }
        if schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value)) {
            return wrong("not in the enum");
        }
        if schema["pattern"] == "^[0-9]+$"
            && value.as_str().is_some_and(|digits| digits.parse::<u64>().is_err())
        {
            return wrong("no number");
        }
        for item in value.as_array().into_iter().flatten() {
            self.check(&schema["items"], item, &format!("{place}[]"))?;
        }
        let Some(fields) = value.as_object() else { return Ok(()) };
        if let Some(missing) =
            schema["required"].as_array().into_iter().flatten().find(|name| !fields.contains_key(text(name)))
        {
            return wrong(&format!("{missing} is missing"));
        }
        fields.iter().try_for_each(|(name, field)| match schema["properties"].get(name) {
            Some(schema) => self.check(schema, field, &format!("{place}.{name}")),
            None => wrong(&format!("{name} is not described")),
        })
    }
}

/// Populates the cluster so that every route has something to show. Returns a request for each operation that
/// needs parameters, in a valid order.
fn examples(up: &Up, browser: &Browser) -> Vec<(&'static str, String, Value)> {
    let began = browser.get("/files?path=/").ok()["at"].clone();
    up.ctl().ok("mkdir -p /d/below");
    for (path, seed) in [("/d/f", 1), ("/d/f", 2), ("/d/gone.txt", 3)] {
        up.ctl().run_with(["put", "-", path], &bytes(100_000, seed)).ok();
    }
    up.ctl().ok("rm /d/gone.txt");
    let disk = browser.get("/block-services").ok()["block_services"][0]["id"].clone();
    let key = up.ctl().ok("s3 key add none --json").json()["access_key_id"].clone();
    let inode = browser.post("/snapshots", json!({ "path": "/d", "name": "first" })).ok()["inode"].clone();
    let none = Value::Null;
    let route = str::to_owned;
    vec![
        ("GET", route("/files?path=/d&deleted=true&limit=2"), none.clone()),
        ("POST", route("/snapshots"), json!({ "path": "/d", "name": "s" })),
        ("GET", route("/snapshots?path=/d"), none.clone()),
        ("GET", route("/files/search?path=/d&text=f&limit=5"), none.clone()),
        ("GET", route("/files/zip?path=/d&names=f/below&check=true"), none.clone()),
        ("GET", route("/policies?path=/d"), none.clone()),
        ("PUT", route("/policies"), json!({ "path": "/d", "set": ["stripe=1M"] })),
        ("GET", route("/files/timeline?path=/d"), none.clone()),
        ("DELETE", format!("/snapshots?name=s&inode={}", text(&inode)), none.clone()),
        ("GET", route("/files/versions?path=/d/f"), none.clone()),
        ("GET", route("/files/content?path=/d/f"), none.clone()),
        ("PUT", route("/files/content?path=/d/new"), json!("any bytes")),
        (
            "POST",
            route("/files/move"),
            json!({ "moves": [{ "from": "/d/new", "to": "/d/moved" }, { "from": "/d/new", "to": "/d/again" }] }),
        ),
        ("POST", route("/files/directory"), json!({ "path": "/e" })),
        ("DELETE", route("/files?path=/e&recursive=true"), none.clone()),
        ("GET", route("/files/trash?path=/"), none.clone()),
        ("POST", route("/files/restore"), json!({ "path": "/e" })),
        ("POST", route("/files/rollback"), json!({ "path": "/", "at": began, "preview": true })),
        ("GET", format!("/files/diff?path=/&from={}", text(&began)), none.clone()),
        ("PUT", route("/quota"), json!({ "path": "/d", "bytes": 1 << 30, "files": null })),
        ("GET", route("/quota?path=/d/below"), none.clone()),
        ("GET", route("/space?path=/"), none.clone()),
        ("GET", format!("/actions/effect?action=remove_disk&target={}", text(&disk)), none.clone()),
        ("POST", route("/actions"), json!({ "action": "drain_disk", "target": disk })),
        ("POST", route("/users"), json!({ "name": "new", "role": "reader" })),
        ("PUT", route("/users"), json!({ "name": "new", "role": "writer" })),
        ("PUT", route("/users/expiry"), json!({ "name": "new", "seconds": 3600 })),
        ("POST", route("/users/login"), json!({ "name": "new" })),
        ("GET", route("/users"), none.clone()),
        ("POST", route("/user-groups"), json!({ "name": "lab", "add": ["new"] })),
        ("GET", route("/user-groups"), none.clone()),
        ("DELETE", route("/user-groups?name=lab"), none.clone()),
        ("PUT", route("/grants"), json!({ "user": "new", "path": "/", "role": "reader" })),
        ("GET", route("/grants"), none.clone()),
        ("POST", route("/access-keys"), json!({ "root": "/", "read_only": true })),
        ("GET", route("/access-keys"), none.clone()),
        ("DELETE", format!("/access-keys?id={}", text(&key)), none.clone()),
        ("DELETE", format!("/grants?user=new&inode={}", InodeId::ROOT), none.clone()),
        ("DELETE", route("/users?name=new"), none),
    ]
}

/// DB-2: each operation rejects roles below the required one, and responds to the required role as described.
#[test]
fn each_route_needs_its_role() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let local = Browser::at(format!("https://{}", up.address()));
    let browsers = ROLES.map(|role| Browser::logged_in(&user(&up.ctl(), folder.path(), role, role), ""));
    let description = Description::of(&local);
    let mut requests = examples(&up, &local);
    let path_of = |route: &str| route.split('?').next().unwrap().to_owned();
    let without_example = |(method, path, _): &(String, &str, _)| {
        method == "GET" && !requests.iter().any(|(own, route, _)| own == method && path_of(route) == *path)
    };
    let simple = description.operations().filter(without_example).collect::<Vec<_>>();
    requests.extend(simple.into_iter().map(|(_, path, _)| ("GET", path.to_owned(), Value::Null)));
    let shared = json!({ "path": "/d", "seconds": 600 });
    let link = browsers[1].post("/shares", shared.clone()).ok();
    requests.push(("POST", "/shares".to_owned(), shared));
    requests.push(("DELETE", format!("/shares?id={}", text(&link["id"])), Value::Null));
    let spare = Browser::logged_in(&up.ctl().with_login(folder.path().join("none")), "");
    let session = spare.get("/sessions").ok()["sessions"][0]["id"].clone();
    requests.push(("DELETE", format!("/sessions?id={}", text(&session)), Value::Null));
    requests.push(("POST", "/sessions/phone".to_owned(), json!({ "address": "eggs:5000" })));
    requests.push(("POST", "/links".to_owned(), json!({ "role": "reader" })));
    requests.push((
        "POST",
        "/session".to_owned(),
        json!({ "token": local.post("/links", json!({})).ok()["token"] }),
    ));
    requests.push(("DELETE", "/session".to_owned(), Value::Null));
    assert_eq!(requests.len(), description.operations().count(), "each operation needs an example");

    for (method, route, body) in requests {
        let path = path_of(&route);
        let place = format!("{method} {route}");
        let operation = &description.0["paths"][&path][method.to_lowercase()];
        let send = |browser: &Browser| {
            if body.is_null() {
                browser.send(method, &route, None)
            } else {
                browser.send_json(method, &route, &body)
            }
        };
        let check = |described: &Value, value: &Value| {
            let schema = &description.follow(described)["content"]["application/json"]["schema"];
            description.check(schema, value, &place).unwrap();
        };
        let role = ROLES.iter().position(|role| operation["x-role"] == *role);
        assert!(role.is_some() || path == "/session", "{place} has no role");
        for browser in &browsers[..role.unwrap_or(0)] {
            check(&operation["responses"]["default"], &send(browser).json(403));
        }
        if role.is_some() {
            check(
                &operation["responses"]["default"],
                &send(&local.with("authorization: Bearer none")).json(401),
            );
        }
        for name in route.split(['?', '&']).skip(1).map(|pair| pair.split('=').next().unwrap()) {
            let parameters = operation["parameters"].as_array().unwrap();
            assert!(parameters.iter().any(|parameter| parameter["name"] == name), "{place}: {name}");
        }
        if body.is_object() {
            check(&operation["requestBody"], &body);
        }
        let answer = send(role.filter(|_| path != "/links").map_or(&local, |role| &browsers[role]));
        assert_eq!(answer.status, 200, "{place}: {}", String::from_utf8_lossy(&answer.body));
        if operation["responses"]["200"]["content"]["application/json"].is_object() {
            check(&operation["responses"]["200"], &answer.ok());
        }
    }
    up.stop();
}

#[test]
fn every_route_is_described() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let browser = Browser::at(format!("http://{}", up.address()));
    let description = Description::of(&browser);
    // A router cannot list its paths, so they are read from its source.
    let mut sources = files_below(&checkout().join("gateways/dashboard/src/api"));
    sources.extend(["gateways/dashboard/src/api.rs", "shuckle/src/web.rs"].map(|file| checkout().join(file)));
    let sources = sources.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect::<Vec<_>>();
    let calls = sources.iter().flat_map(|source| source.split(".route(").skip(1));
    let paths = calls.map(|call| call.split('"').nth(1).unwrap()).collect::<BTreeSet<_>>();
    let all = paths.into_iter().flat_map(|path| METHODS.map(|method| (method.to_owned(), path)));
    let served =
        all.filter(|(method, path)| browser.send(method, path, None).status != 405).collect::<BTreeSet<_>>();
    assert_eq!(served, description.operations().map(|(method, path, _)| (method, path)).collect());
    up.stop();
}

#[test]
fn schema_check_rejects_invalid_responses() {
    let schema = json!({
        "type": "object",
        "required": ["a"],
        "properties": { "a": { "type": "array", "items": { "oneOf": [{ "$ref": "#/word" }, { "type": "null" }] } } },
    });
    let description = Description(json!({ "word": { "type": "string", "enum": ["x"] } }));
    description.check(&schema, &json!({ "a": ["x", null] }), "").unwrap();
    for wrong in
        [json!({}), json!([]), json!({ "a": [], "b": 1 }), json!({ "a": ["y"] }), json!({ "a": [1] })]
    {
        assert!(description.check(&schema, &wrong, "").is_err(), "{wrong}");
    }
}
