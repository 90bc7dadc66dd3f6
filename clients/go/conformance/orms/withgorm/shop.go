package withgorm

import (
	"context"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"gorm.io/gorm"
)

type Order struct {
	ID    string
	Total int
}

type Invoice struct {
	OrderID string
	Total   int
}

func PlaceOrder(ctx context.Context, db *gorm.DB, order Order) error {
	return db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
		if err := tx.Create(&order).Error; err != nil {
			return err
		}
		_, err := waljetsql.Publish(ctx, SQLTx(tx), waljet.Message{Type: "order.created", AggregateID: order.ID, Data: order})
		return err
	})
}

func NewBilling(database waljet.Database[*gorm.DB]) *waljet.Worker[*gorm.DB] {
	worker := waljet.NewWorker("billing", database)
	waljet.On(worker, "order.created", func(ctx context.Context, event waljet.Event[Order], tx *gorm.DB) error {
		return tx.WithContext(ctx).Create(&Invoice{OrderID: event.Data.ID, Total: event.Data.Total}).Error
	})
	return worker
}
