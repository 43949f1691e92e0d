//! Converts OpenAPI 2 documents to version 3, for aggregated servers that have only the older one.

use serde_json::{Map, Value, json};

const METHODS: [&str; 7] = ["get", "put", "post", "delete", "options", "head", "patch"];
/// Fields that operations have in both versions.
const OPERATION: [&str; 5] = ["description", "externalDocs", "tags", "summary", "deprecated"];

/// The document in version 3.
pub(super) fn converted(document: &Value) -> Value {
    let object = |key: &str| document.get(key).and_then(Value::as_object);
    let paths: Map<String, Value> = object("paths")
        .into_iter()
        .flatten()
        .map(|(path, item)| (path.clone(), path_item(item, document)))
        .collect();
    let schemas: Map<String, Value> = object("definitions")
        .into_iter()
        .flatten()
        .map(|(name, definition)| (name.clone(), schema(definition)))
        .collect();
    let mut out = json!({"openapi": "3.0.0", "paths": paths, "components": {"schemas": schemas}});
    out["info"] = document.get("info").cloned().unwrap_or_else(|| json!({"title": "", "version": ""}));
    if let Some(schemes) = document.get("securityDefinitions") {
        out["components"]["securitySchemes"] = schemes.clone();
    }
    out
}

/// A schema whose references lead to the place of definitions in version 3. Fields beside a reference would be ignored, so the
/// reference becomes a part of `allOf` then.
fn schema(tree: &Value) -> Value {
    match tree {
        Value::Array(list) => list.iter().map(schema).collect(),
        Value::Object(map) => {
            let mut out: Map<String, Value> =
                map.iter().map(|(key, value)| (key.clone(), schema(value))).collect();
            let Some(Value::String(reference)) = map.get("$ref") else { return Value::Object(out) };
            let reference = json!({"$ref": reference.replacen("#/definitions/", "#/components/schemas/", 1)});
            out.remove("$ref");
            if out.is_empty() {
                return reference;
            }
            out.insert("allOf".into(), json!([reference]));
            Value::Object(out)
        }
        other => other.clone(),
    }
}

/// Copies the extensions (`x-…`) and the named fields.
fn copy(from: &Value, names: &[&str]) -> Map<String, Value> {
    let fields = from.as_object().into_iter().flatten();
    fields
        .filter(|(key, _)| key.starts_with("x-") || names.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// The parameters in a list, with references resolved.
fn parameters<'a>(of: &'a Value, document: &'a Value) -> impl Iterator<Item = &'a Value> {
    let list = of.get("parameters").and_then(Value::as_array).into_iter().flatten();
    list.map(move |parameter| {
        let reference = parameter.get("$ref").and_then(Value::as_str);
        let pointer = reference.and_then(|reference| reference.strip_prefix('#'));
        pointer.and_then(|pointer| document.pointer(pointer)).unwrap_or(parameter)
    })
}

fn is_body(parameter: &Value) -> bool {
    parameter.get("in").and_then(Value::as_str) == Some("body")
}

fn parameter(from: &Value) -> Value {
    let mut out = copy(from, &["name", "in", "description", "required", "allowEmptyValue"]);
    let typed = match from.get("schema") {
        Some(typed) => schema(typed),
        None => Value::Object(copy(from, &["type", "format", "uniqueItems", "items", "enum", "default"])),
    };
    out.insert("schema".into(), typed);
    Value::Object(out)
}

fn path_item(item: &Value, document: &Value) -> Value {
    let mut out = copy(item, &[]);
    for method in METHODS {
        if let Some(found) = item.get(method) {
            out.insert(method.to_owned(), operation(found, document));
        }
    }
    let shared: Vec<Value> =
        parameters(item, document).filter(|found| !is_body(found)).map(parameter).collect();
    if !shared.is_empty() {
        out.insert("parameters".into(), shared.into());
    }
    Value::Object(out)
}

/// A schema for each media type of a list; those of the document apply to operations without a list.
fn content(operation: &Value, document: &Value, key: &str, of: &Value) -> Value {
    let list = operation.get(key).or_else(|| document.get(key)).and_then(Value::as_array);
    let types: Vec<&str> = list.into_iter().flatten().filter_map(Value::as_str).collect();
    let types = if types.is_empty() { vec!["*/*"] } else { types };
    let typed = schema(of);
    let all: Map<String, Value> =
        types.into_iter().map(|name| (name.to_owned(), json!({"schema": typed}))).collect();
    Value::Object(all)
}

fn operation(from: &Value, document: &Value) -> Value {
    let mut out = copy(from, &OPERATION);
    if let Some(id) = from.get("operationId") {
        out.insert("operationId".into(), id.clone());
    }
    let mut own = Vec::new();
    for found in parameters(from, document) {
        match found.get("schema").filter(|_| is_body(found)) {
            Some(body) => {
                let mut request = copy(found, &["description", "required"]);
                request.insert("content".into(), content(from, document, "consumes", body));
                out.insert("requestBody".into(), Value::Object(request));
            }
            None => own.push(parameter(found)),
        }
    }
    if !own.is_empty() {
        out.insert("parameters".into(), own.into());
    }
    let responses = from.get("responses").and_then(Value::as_object).into_iter().flatten();
    let responses: Map<String, Value> = responses
        .map(|(code, response)| {
            let mut answer = copy(response, &["description"]);
            if let Some(body) = response.get("schema") {
                answer.insert("content".into(), content(from, document, "produces", body));
            }
            (code.clone(), Value::Object(answer))
        })
        .collect();
    out.insert("responses".into(), Value::Object(responses));
    Value::Object(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_and_references_are_converted() {
        let old = json!({
            "swagger": "2.0", "info": {"title": "wardle", "version": "1"},
            "parameters": {"pretty": {"name": "pretty", "in": "query", "type": "string", "uniqueItems": true}},
            "paths": {"/apis/g/v1/a": {
                "parameters": [{"$ref": "#/parameters/pretty"}],
                "post": {
                    "operationId": "create", "consumes": ["application/json"], "produces": ["application/yaml"], "x-kubernetes-action": "post",
                    "parameters": [{"name": "body", "in": "body", "required": true, "schema": {"$ref": "#/definitions/A"}}],
                    "responses": {"201": {"description": "Created", "schema": {"$ref": "#/definitions/A"}}},
                },
            }},
            "definitions": {"A": {"properties": {"meta": {"description": "d", "$ref": "#/definitions/Meta"}}}, "Meta": {}},
        });
        let new = converted(&old);
        let a = json!({"schema": {"$ref": "#/components/schemas/A"}});
        assert_eq!(new["openapi"], "3.0.0");
        assert_eq!(
            new["paths"]["/apis/g/v1/a"],
            json!({
                "parameters": [{"name": "pretty", "in": "query", "schema": {"type": "string", "uniqueItems": true}}],
                "post": {
                    "operationId": "create", "x-kubernetes-action": "post",
                    "requestBody": {"required": true, "content": {"application/json": a}},
                    "responses": {"201": {"description": "Created", "content": {"application/yaml": a}}},
                },
            })
        );
        assert_eq!(
            new["components"]["schemas"]["A"]["properties"]["meta"],
            json!({"description": "d", "allOf": [{"$ref": "#/components/schemas/Meta"}]})
        );
        assert_eq!(converted(&json!(3))["paths"], json!({}));
    }
}
