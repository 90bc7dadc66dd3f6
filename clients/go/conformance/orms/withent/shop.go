package withent

import (
	"context"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"shop/ent"
)

type OrderCreated struct {
	Total int
}

func PlaceOrder(ctx context.Context, tx *ent.Tx, id string, total int) error {
	if err := tx.Order.Create().SetID(id).SetTotal(total).Exec(ctx); err != nil {
		return err
	}
	_, err := waljetsql.Publish(ctx, tx.SQLTx(), waljet.Message{Type: "order.created", AggregateID: id, Data: OrderCreated{total}})
	return err
}

func NewBilling(database waljet.Database[*ent.Tx]) *waljet.Worker[*ent.Tx] {
	worker := waljet.NewWorker("billing", database)
	waljet.On(worker, "order.created", func(ctx context.Context, event waljet.Event[OrderCreated], tx *ent.Tx) error {
		return tx.Invoice.Create().SetOrderID(event.AggregateID).SetTotal(event.Data.Total).Exec(ctx)
	})
	return worker
}
