//! Generates the tables for a small package.

use super::api::Api;
use super::{new_fields, read, tables};

const PATH: &str = "k8s.io/api/hive/v1";

const SOURCE: &str = r#"/*
type Commented struct {
*/
package v1

import (
	other "k8s.io/api/hive/v1alpha1"
	"k8s.io/apimachinery/pkg/api/resource"
	"k8s.io/apimachinery/pkg/types"
)

const GroupName = "hive.k8s.io"

// +enum
type Wood string

const (
	// Oak = "no constant"
	Pine  Wood = "Pine" // The usual one.
	Cedar      = Wood(cedar)
	cedar      = "Cedar"
)

// +structType=atomic
// +union
type Roof struct {
	// +unionDiscriminator
	Type string `json:"type" protobuf:"bytes,1,opt,name=type"`
	Flat *bool  `json:"flat,omitempty" protobuf:"varint,2,opt,name=flat"`
}

type Box struct {
	// +default=ref(Pine)
	Wood Wood `json:"wood,omitempty" protobuf:"bytes,1,opt,name=wood"`
}

type Hive struct {
	Box `json:",inline" protobuf:"bytes,1,opt,name=box"`

	// +listType=map
	// +listMapKey=type
	// +featureGate=Roofs
	Roofs []Roof `json:"roofs,omitempty" patchStrategy:"merge" patchMergeKey:"type" protobuf:"bytes,7,rep,name=roofs"`
	// +optional
	Frames int32 `json:"frames" protobuf:"varint,2,opt,name=frames"`
	// +required
	Owner  types.UID                    `json:"owner,omitempty" protobuf:"bytes,3,opt,name=owner"`
	Stores map[Wood]resource.Quantity `json:"stores,omitempty" protobuf:"bytes,4,rep,name=stores"`
	Queen  *other.Queen                 `json:"queen,omitempty" protobuf:"bytes,5,opt,name=queen"`
}
"#;

fn api() -> Api {
    let mut api = Api::default();
    api.0.entry(PATH.to_owned()).or_default().read(PATH, SOURCE);
    api
}

fn table(name: &str) -> String {
    let (_, rows) = tables(&api()).into_iter().find(|table| table.0 == name).unwrap();
    rows.join("\n").replace("io.k8s.api.hive.v1.", "")
}

#[test]
fn markers_tags_and_types_become_facts() {
    let fields = [
        "Box.wood default=\"Pine\" value",
        "Hive.frames default=0",
        "Hive.owner pointer",
        "Hive.roofs list=map keys=type patch=merge mergeKey=type",
        "Hive.wood default=\"Pine\" value",
        r#"Roof map=atomic unions=[{"discriminator":"type","fields-to-discriminateBy":{"flat":"Flat"}}]"#,
    ];
    assert_eq!(table("fields.txt"), fields.join("\n"));
    let go = [
        "Box.wood go=v1.Wood",
        "Hive.owner go=types.UID",
        "Hive.stores go=map[v1.Wood]resource.Quantity",
        "Hive.wood go=v1.Wood inline=Box",
    ];
    assert_eq!(table("go.txt"), go.join("\n"));
    assert_eq!(table("enums.txt"), "Box.wood Cedar,Pine\nHive.wood Cedar,Pine");
}

#[test]
fn messages_lack_only_the_fields_of_unstable_types() {
    let rows = [
        "package io.k8s.api.hive.v1 hive.k8s.io/v1",
        "Box",
        " 1 wood one string omit",
        "Hive",
        " 1 - one Box inline",
        " 2 frames one int keep",
        " 3 owner one string omit",
        " 4 stores map quantity omit",
        " 7 roofs list Roof omit",
        "Roof",
        " 1 type one string keep",
        " 2 flat one bool ptr",
    ];
    assert_eq!(table("protobuf.txt"), rows.join("\n"));
}

#[test]
fn new_fields_of_known_types_are_named_with_their_gates() {
    let known = table("protobuf.txt");
    assert_eq!(new_fields(&api(), &known), [""; 0]);
    let (before, _) = known.split_once(" 7 roofs").unwrap();
    assert_eq!(new_fields(&api(), before), ["io.k8s.api.hive.v1.Hive.roofs Roofs"]);
}

#[test]
fn a_missing_module_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let error = read(folder.path()).unwrap_err().to_string();
    assert!(error.contains("apiextensions-apiserver/pkg") && error.contains("staging/src/k8s.io"), "{error}");
}
