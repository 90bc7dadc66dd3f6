// Package schema has the tables from which ent generates the package above.
package schema

import (
	"entgo.io/ent"
	"entgo.io/ent/dialect/entsql"
	"entgo.io/ent/schema"
	"entgo.io/ent/schema/field"
)

type Order struct{ ent.Schema }

func (Order) Fields() []ent.Field {
	return []ent.Field{field.String("id"), field.Int("total")}
}

type Invoice struct{ ent.Schema }

func (Invoice) Fields() []ent.Field {
	return []ent.Field{field.String("order_id"), field.Int("total")}
}

// An Effect has the event's id as its own, since the worker's role may not read an id that the database makes.
type Effect struct{ ent.Schema }

func (Effect) Annotations() []schema.Annotation {
	return []schema.Annotation{entsql.Table("effect")}
}

func (Effect) Fields() []ent.Field {
	return []ent.Field{
		field.String("id").StorageKey("event_id"), field.String("consumer"), field.String("worker"),
		field.Int("attempt"), field.Int("batch"), field.String("seen").Optional(),
	}
}
