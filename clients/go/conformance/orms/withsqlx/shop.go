package withsqlx

import (
	"context"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"github.com/jmoiron/sqlx"
)

type Order struct {
	ID    string
	Total int
}

func PlaceOrder(ctx context.Context, tx *sqlx.Tx, order Order) error {
	if _, err := tx.NamedExecContext(ctx, "INSERT INTO orders (id, total) VALUES (:id, :total)", order); err != nil {
		return err
	}
	_, err := waljetsql.Publish(ctx, tx.Tx, waljet.Message{Type: "order.created", AggregateID: order.ID, Data: order})
	return err
}

func NewBilling(database waljet.Database[*sqlx.Tx]) *waljet.Worker[*sqlx.Tx] {
	worker := waljet.NewWorker("billing", database)
	waljet.On(worker, "order.created", func(ctx context.Context, event waljet.Event[Order], tx *sqlx.Tx) error {
		_, err := tx.NamedExecContext(ctx, "INSERT INTO invoices (order_id, total) VALUES (:id, :total)", event.Data)
		return err
	})
	return worker
}
