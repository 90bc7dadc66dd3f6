package withbun

import (
	"context"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"github.com/uptrace/bun"
)

type Order struct {
	ID    string
	Total int
}

type Invoice struct {
	OrderID string
	Total   int
}

func PlaceOrder(ctx context.Context, db bun.IDB, order Order) error {
	return db.RunInTx(ctx, nil, func(ctx context.Context, tx bun.Tx) error {
		if _, err := tx.NewInsert().Model(&order).Exec(ctx); err != nil {
			return err
		}
		_, err := waljetsql.Publish(ctx, tx.Tx, waljet.Message{Type: "order.created", AggregateID: order.ID, Data: order})
		return err
	})
}

func NewBilling(database waljet.Database[bun.Tx]) *waljet.Worker[bun.Tx] {
	worker := waljet.NewWorker("billing", database)
	waljet.On(worker, "order.created", func(ctx context.Context, event waljet.Event[Order], tx bun.Tx) error {
		_, err := tx.NewInsert().Model(&Invoice{OrderID: event.Data.ID, Total: event.Data.Total}).Exec(ctx)
		return err
	})
	return worker
}
